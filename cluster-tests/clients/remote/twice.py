"""Like `twice.mjs`, with either Python SDK."""

import asyncio
import json
import sys

from mcp import ClientSession
from mcp.client.auth.extensions.client_credentials import ClientCredentialsOAuthProvider
from mcp.client.streamable_http import create_mcp_http_client, streamable_http_client


class NoStorage:
    async def ignore(self, *_):
        return None

    get_tokens = set_tokens = get_client_info = set_client_info = ignore


async def call(session):
    try:
        return (await session.call_tool("work", {})).content[0].text
    except Exception as error:
        return str(error)


async def call_twice(url):
    http = create_mcp_http_client(auth=ClientCredentialsOAuthProvider(url, NoStorage(), "id", "secret"))
    async with http, streamable_http_client(url, http_client=http) as streams, ClientSession(*streams[:2]) as session:
        await session.initialize()
        return [await call(session), await call(session)]


async def main():
    print(json.dumps(await asyncio.gather(*map(call_twice, sys.argv[1:]))), flush=True)


asyncio.run(main())
