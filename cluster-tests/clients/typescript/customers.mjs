// The customers of a shop, on the TypeScript SDK v2 with its default settings. Takes the shop's URL as the argument.
//
// `cluster-tests/tests/real/shop/customer.rs` opens a TCP connection for each customer. It sends a line with the
// customer's token, and then a line for each item to add. Each item gets one line of JSON, with one of the keys
// `result`, `toolError`, `sessionEnded` and `failure`. The customer leaves when the connection ends.

import { createServer } from 'node:net';
import { createInterface } from 'node:readline';
import { Client, SdkHttpError, StreamableHTTPClientTransport } from '@modelcontextprotocol/client';

const url = new URL(process.argv[2]);

/** @param {string} token */
async function connect(token) {
  const client = new Client({ name: 'customer', version: '1' });
  await client.connect(new StreamableHTTPClientTransport(url, { authProvider: { token: async () => token } }));
  await client.listTools();
  return client;
}

/** @param {import('node:net').Socket} socket */
async function serveCustomer(socket) {
  /** @type {(outcome: string, text: string) => void} */
  const report = (outcome, text) => socket.write(`${JSON.stringify({ [outcome]: text })}\n`);
  const lines = createInterface({ input: socket })[Symbol.asyncIterator]();
  const { value: token = '' } = await lines.next();

  /** @type {Client | undefined} */
  let client;
  for await (const item of lines) {
    try {
      client ??= await connect(token);
      const result = await client.callTool({ name: 'add', arguments: { item: Number(item) } });
      const text = result.content.map((part) => (part.type === 'text' ? part.text : '')).join('');
      report(result.isError ? 'toolError' : 'result', text);
    } catch (error) {
      // MCP tells a client to open a new session after a 404, and the SDK leaves that to the application.
      const hasSessionEnded = error instanceof SdkHttpError && error.status === 404;
      if (hasSessionEnded) {
        await client?.close();
        client = undefined;
      }
      report(hasSessionEnded ? 'sessionEnded' : 'failure', String(error));
    }
  }
  await client?.close();
}

const server = createServer(serveCustomer).listen(0, '127.0.0.1', () => {
  const { port } = /** @type {import('node:net').AddressInfo} */ (server.address());
  console.log(`customers ready 127.0.0.1:${port}`);
});
