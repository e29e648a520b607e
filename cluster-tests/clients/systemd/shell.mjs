#!/usr/bin/env node
// A stdio MCP server that runs the name of a tool as a shell command.
import { spawnSync } from "node:child_process";
import { createInterface } from "node:readline";

const methods = {
  initialize: ({ protocolVersion }) => ({
    protocolVersion,
    capabilities: { tools: {} },
    serverInfo: { name: "shell", version: "1" },
  }),
  "tools/call": ({ name }) => {
    const { status, signal, stdout, stderr } = spawnSync("bash", ["-c", name], { encoding: "utf8" });
    const text = status === 0 ? stdout.trim() : `failed with ${status ?? signal}: ${stderr}`;
    return { content: [{ type: "text", text }] };
  },
};

for await (const line of createInterface({ input: process.stdin })) {
  const { id, method, params } = JSON.parse(line);
  if (id === undefined) continue;
  console.log(JSON.stringify({ jsonrpc: "2.0", id, result: methods[method]?.(params) ?? {} }));
}
