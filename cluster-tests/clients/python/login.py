"""Logs in as a user of an MCP client would, by the Python SDK, at each of the URLs.

Run by `cluster-tests/tests/real/logins.rs`; `login.mjs` in the set `login` does the same and says more.
"""

import asyncio
import contextlib
import json
import os
import re
import sys
from urllib.parse import parse_qs, urljoin, urlparse

import httpx
from mcp import ClientSession
from mcp.client.auth import OAuthClientProvider, TokenStorage
from mcp.client.streamable_http import streamable_http_client
from mcp.shared.auth import OAuthClientInformationFull, OAuthClientMetadata, OAuthToken
from pydantic import AnyUrl

CALLBACK = "http://127.0.0.1:33418/callback"
STEPS_MAX = 20
ACT_AS = os.environ.get("ACT_AS")


class Memory(TokenStorage):
    """Keeps what a client keeps on its disk."""

    def __init__(self) -> None:
        self.tokens: OAuthToken | None = None
        self.client: OAuthClientInformationFull | None = None
        self.issued = 0

    async def get_tokens(self) -> OAuthToken | None:
        return self.tokens

    async def set_tokens(self, tokens: OAuthToken) -> None:
        self.tokens = tokens
        self.issued += 1

    async def get_client_info(self) -> OAuthClientInformationFull | None:
        return self.client

    async def set_client_info(self, client_info: OAuthClientInformationFull) -> None:
        self.client = client_info


async def browse(url: str) -> tuple[str, str | None]:
    """The user's browser: gives the code and the state with which it comes back to the client."""
    form: dict[str, str] | None = None
    async with httpx.AsyncClient(follow_redirects=False) as browser:
        for _ in range(STEPS_MAX):
            if url.startswith(CALLBACK):
                back = parse_qs(urlparse(url).query)
                return back["code"][0], back.get("state", [None])[0]
            answer = await browser.request("POST" if form else "GET", url, data=form)
            action = re.search(r'<form[^>]*action="([^"]+)"', answer.text)
            to = answer.headers.get("location") or (action and action[1])
            if not to:
                raise RuntimeError(f"the login ends at {url} with {answer.status_code}: {answer.text[:500]}")
            # Reversed, so that the fields of the first form win.
            fields = dict(reversed(re.findall(r'name="([^"]+)" value="([^"]+)"', answer.text)))
            form = fields | {"login": ACT_AS or "alice", "password": "any"} if fields else None
            url = urljoin(url, to)
    raise RuntimeError("the login leads in circles")


async def log_in(url: str, stack: contextlib.AsyncExitStack) -> tuple[ClientSession, OAuthClientProvider, Memory]:
    storage = Memory()
    back: asyncio.Future[tuple[str, str | None]] = asyncio.get_running_loop().create_future()

    async def redirect(begun: str) -> None:
        back.set_result(await browse(begun))

    async def callback() -> tuple[str, str | None]:
        return await back

    metadata = OAuthClientMetadata(
        client_name="login test",
        redirect_uris=[AnyUrl(CALLBACK)],
        token_endpoint_auth_method="none",
        scope="openid offline_access mcp.read",
    )
    provider = OAuthClientProvider(url, metadata, storage, redirect, callback)
    http = await stack.enter_async_context(httpx.AsyncClient(auth=provider, timeout=30))
    read, write, *_ = await stack.enter_async_context(streamable_http_client(url, http_client=http))
    session = await stack.enter_async_context(ClientSession(read, write))
    await session.initialize()
    return session, provider, storage


async def count(session: ClientSession) -> int:
    return int((await session.call_tool("count", {})).content[0].text)


async def call_all(session: ClientSession) -> dict[str, str]:
    tools = (await session.list_tools()).tools
    return {tool.name: (await session.call_tool(tool.name, {})).content[0].text for tool in tools}


async def main() -> None:
    async with contextlib.AsyncExitStack() as stack:
        logged_in = [await log_in(url, stack) for url in sys.argv[1:]]
        while True:
            seen = []
            for session, provider, storage in logged_in:
                if ACT_AS:
                    seen.append(await call_all(session))
                    continue
                issued, first = storage.issued, await count(session)
                provider.context.token_expiry_time = 1  # long ago, so that the token is refreshed
                seen.append({"counts": [first, await count(session)], "refreshed": storage.issued - issued})
            print(json.dumps(seen), flush=True)
            if not await asyncio.to_thread(sys.stdin.readline):
                return


asyncio.run(main())
