"""One replica of a shop on the Python SDK v2, for clients with and without sessions. Takes its host as the argument.

Started by `cluster-tests/tests/real/shop/replica.rs`. Each user's cart is in memory and is created on first use, so a
replica that has never seen the user reports no error.
"""

import socket
import sys
from collections import defaultdict
from typing import TypedDict

import uvicorn
from mcp.server.mcpserver import Context, MCPServer


class Receipt(TypedDict):
    items: list[int]
    replica: str
    has_session: bool


host = sys.argv[1]
listener = socket.create_server((host, 0))
url = f"http://{host}:{listener.getsockname()[1]}/mcp"
server = MCPServer("shop", log_level="WARNING")
carts: defaultdict[str, list[int]] = defaultdict(list)


@server.tool(structured_output=False)
async def add(item: int, context: Context) -> Receipt:
    """Puts an item into the user's cart, and returns the whole cart."""
    headers = context.headers or {}
    cart = carts[headers["authorization"]]
    cart.append(item)
    return Receipt(items=cart, replica=url, has_session="mcp-session-id" in headers)


class Announcing(uvicorn.Server):
    async def startup(self, sockets: list[socket.socket] | None = None) -> None:
        await super().startup(sockets)
        print(f"shop ready {url}", flush=True)


Announcing(uvicorn.Config(server.streamable_http_app(host=host), log_level="warning")).run([listener])
