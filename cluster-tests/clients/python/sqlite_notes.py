"""A stdio MCP server that stores numbers in SQLite, in WAL mode. The argument is the database file.

It uses only the standard library, so that it starts quickly after each fault of `chaos state`.
"""

import json
import sqlite3
import sys

database = sqlite3.connect(sys.argv[1], isolation_level=None)
database.executescript("""
    PRAGMA journal_mode = WAL;
    PRAGMA wal_autocheckpoint = 50; -- so that faults also hit checkpoints
    CREATE TABLE IF NOT EXISTS notes (n INTEGER, padding BLOB);
    CREATE INDEX IF NOT EXISTS by_number ON notes (n);
""")


def write(n):
    database.execute("INSERT INTO notes VALUES (?, randomblob(40))", (n,))
    return "done"


def read():
    problems = database.execute("PRAGMA integrity_check").fetchall()
    if problems != [("ok",)]:
        raise sqlite3.DatabaseError(f"corrupt: {problems}")
    return json.dumps([n for (n,) in database.execute("SELECT n FROM notes")])


TOOLS = {"write": write, "read": read}


def call(params):
    try:
        text, failed = TOOLS[params["name"]](**params["arguments"]), False
    except sqlite3.Error as error:
        damaged = getattr(error, "sqlite_errorcode", 0) & 0xFF in (sqlite3.SQLITE_CORRUPT, sqlite3.SQLITE_NOTADB)
        text, failed = f"corrupt: {error}" if damaged else str(error), True
    return {"content": [{"type": "text", "text": text}], "isError": failed}


METHODS = {
    "initialize": lambda params: {
        "protocolVersion": params["protocolVersion"],
        "capabilities": {"tools": {}},
        "serverInfo": {"name": "sqlite-notes", "version": "1"},
    },
    "ping": lambda _: {},
    "tools/list": lambda _: {"tools": [{"name": name, "inputSchema": {"type": "object"}} for name in TOOLS]},
    "tools/call": call,
}

for line in sys.stdin:
    request = json.loads(line)
    if "id" not in request or "method" not in request:
        continue
    if method := METHODS.get(request["method"]):
        reply = {"result": method(request.get("params"))}
    else:
        reply = {"error": {"code": -32601, "message": request["method"]}}
    print(json.dumps({"jsonrpc": "2.0", "id": request["id"], **reply}), flush=True)
