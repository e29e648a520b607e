// One session with the TypeScript SDK v2, controlled by `cluster-tests/tests/real/merged/sdks.rs`. Calls a tool for each
// line `[name, arguments]` on stdin, and prints its result. Deletes the session at the end of the input.

import { createInterface } from 'node:readline';
import { Client, StreamableHTTPClientTransport } from '@modelcontextprotocol/client';

const client = new Client({ name: 'ringway-remote', version: '1' });
const transport = new StreamableHTTPClientTransport(new URL(process.env.URL));
await client.connect(transport);
await client.listTools();
for await (const line of createInterface({ input: process.stdin })) {
  const [name, given] = JSON.parse(line);
  const result = await client.callTool({ name, arguments: given });
  console.log(JSON.stringify(result));
}
await transport.terminateSession();
process.exit(0);
