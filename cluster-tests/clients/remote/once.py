"""Like `once.mjs`, with either Python SDK."""

import asyncio
import json
import sys

from mcp import ClientSession
from mcp.client.streamable_http import streamable_http_client


async def main(url, arguments):
    async with streamable_http_client(url) as streams, ClientSession(*streams[:2]) as session:
        await session.initialize()
        try:
            text = (await session.call_tool("work", json.loads(arguments))).content[0].text
        except Exception as error:
            text = str(error)
        print(json.dumps([text]), flush=True)


asyncio.run(main(*sys.argv[1:]))
