"""Like `remote.mjs`, with the Python SDK v2, which first tries to work without a session."""

import asyncio
import json
import os
import sys

from mcp import Client


async def main():
    async with Client(os.environ["URL"]) as client:
        await client.list_tools()
        while line := await asyncio.to_thread(sys.stdin.readline):
            result = await client.call_tool(*json.loads(line))
            print(result.model_dump_json(by_alias=True), flush=True)


asyncio.run(main())
