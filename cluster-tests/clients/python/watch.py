"""Runs sessions with the Python SDK v1 or v2, and prints what happens to them.

Run by `cluster-tests/tests/real/dns/delegated/drivers.rs`, which describes the lines on stdin and stdout.
"""

import asyncio
import importlib.metadata
import json
import sys
import time
from datetime import timedelta

from mcp import ClientSession
from mcp.client.streamable_http import streamable_http_client

V2 = int(importlib.metadata.version("mcp").split(".")[0]) >= 2


def say(session, kind, detail=""):
    print(json.dumps({"session": session, "at": time.time(), "kind": kind, "detail": detail}), flush=True)


def describe(error):
    if isinstance(error, BaseExceptionGroup):
        return "; ".join(describe(inner) for inner in error.exceptions)
    return f"{type(error).__name__}: {error}"


async def run(session, url, stays, pause_ms, timeout_ms):
    async def on_log(_params):
        say(session, "notification")

    timeout = timeout_ms / 1000 if V2 else timedelta(milliseconds=timeout_ms)
    async with (
        streamable_http_client(url) as (read, write, *_),
        ClientSession(read, write, read_timeout_seconds=timeout, logging_callback=on_log) as client,
    ):
        async def call(name, given):
            return (await client.call_tool(name, given)).content[0].text

        await client.initialize()
        if not stays:
            say(session, "result", await call("count", {}))
            return
        await call("announce", {"n": 0, "after_ms": pause_ms, "times": 1000})
        while True:
            try:
                say(session, "result", await call("count", {}))
            except Exception as error:
                say(session, "error", describe(error))
            await asyncio.sleep(pause_ms / 1000)


async def watch(order):
    try:
        await run(**order)
    except (Exception, BaseExceptionGroup) as error:
        say(order["session"], "died", describe(error))


async def main():
    tasks = []
    while line := await asyncio.to_thread(sys.stdin.readline):
        tasks.append(asyncio.create_task(watch(json.loads(line))))


if __name__ == "__main__":
    asyncio.run(main())
