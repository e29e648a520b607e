"""Like `../typescript/customers.mjs`, with the Python SDK v2, which by default opens no session."""

import asyncio
import json
import sys

from mcp import Client
from mcp.client.oauth import BearerAuth
from mcp.types import TextContent


async def serve_customer(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    def report(outcome: str, text: str) -> None:
        writer.write(json.dumps({outcome: text}).encode() + b"\n")

    token = (await reader.readline()).decode().strip()
    item = await reader.readline()
    while item:
        try:
            async with Client(sys.argv[1], auth=BearerAuth(token)) as client:
                await client.list_tools()
                while item:
                    result = await client.call_tool("add", {"item": int(item)})
                    text = "".join(part.text for part in result.content if isinstance(part, TextContent))
                    report("toolError" if result.is_error else "result", text)
                    item = await reader.readline()
        except Exception as error:  # noqa: BLE001 - the test judges every failure
            # The SDK closes its client after a network error, so the next item needs a new client.
            report("failure", repr(error))
            item = await reader.readline()
    writer.close()


async def main() -> None:
    server = await asyncio.start_server(serve_customer, "127.0.0.1", 0)
    print(f"customers ready 127.0.0.1:{server.sockets[0].getsockname()[1]}", flush=True)
    await server.serve_forever()


asyncio.run(main())
