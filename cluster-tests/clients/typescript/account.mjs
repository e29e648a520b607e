// Makes Ringway the OAuth client in a scenario of the conformance suite, which gives the URL of its server as the last argument.
// This script is only the user, who presses Connect whenever a result asks for it. RINGWAY names the program.
// Run by `cluster-tests/tests/real/accounts/conformance.rs`.

import { spawnSync } from 'node:child_process';
import { Client, StreamableHTTPClientTransport } from '@modelcontextprotocol/client';
import { startNode } from './node.mjs';

const LOGINS_MAX = 2;
const REDIRECTS_MAX = 5;

const { RINGWAY, MCP_CONFORMANCE_CONTEXT = '{}', MCP_CONFORMANCE_PROTOCOL_VERSION } = process.env;
const { client_id, client_secret = '' } = JSON.parse(MCP_CONFORMANCE_CONTEXT);
// The suite's server then refuses sessions.
const isSessionless = MCP_CONFORMANCE_PROTOCOL_VERSION >= '2026-07-28';

const ringway = (...words) => spawnSync(RINGWAY, words, { encoding: 'utf8' });
const issued = ringway('api-key', 'ann');
const key = issued.stderr.trim().split(' ').at(-1);
const node = await startNode(RINGWAY, {
  keys: issued.stdout,
  secret: ringway('secret').stdout,
  client_secret,
  'node.toml': `
    secret_file = "secret"
    state_dir = "state"
    auth.api_keys = "keys"
    [[route]]
    path = "/mcp"
    upstream = "${process.argv.at(-1)}"
    sessionless = ${isSessionless}
    account = ${client_id ? `{ client_id = "${client_id}", client_secret_file = "client_secret" }` : '"oauth"'}`,
});
const page = new URL('/mcp/accounts', node.at);
const cookies = new Map();

/** Submits a form of the page, and follows the redirects back to the page. The suite's issuer approves at once. */
async function submit(fields) {
  let [url, body] = [page, new URLSearchParams(fields)];
  for (let step = 0; step < REDIRECTS_MAX; step += 1) {
    if (!['localhost', page.hostname].includes(url.hostname)) throw new Error(`the login leads to ${url}`);
    const headers = url.host === page.host ? { cookie: [...cookies.values()].join('; ') } : {};
    const response = await fetch(url, { method: body ? 'POST' : 'GET', body, headers, redirect: 'manual' });
    for (const line of response.headers.getSetCookie()) cookies.set(line.split('=')[0], line.split(';')[0]);
    const [text, location] = [await response.text(), response.headers.get('location')];
    if (response.ok && url.href === page.href) return;
    if (!location) throw new Error(`${url} answered ${response.status}: ${text.split('<main>').at(-1)}`);
    [url, body] = [new URL(location, url), undefined];
  }
  throw new Error('the login leads in circles');
}

let logins = 0;

async function connect() {
  logins += 1;
  await submit({ action: 'connect', server: '/mcp' });
}

async function whileConnecting(request) {
  for (;;) {
    const result = await request();
    const text = JSON.stringify(result);
    if (!text.includes(page.href) && !result.isError) return result;
    if (!text.includes(page.href) || logins === LOGINS_MAX) throw new Error(text);
    await connect();
  }
}

const mode = isSessionless ? 'auto' : 'legacy';
const client = new Client({ name: 'conformance', version: '1' }, { versionNegotiation: { mode } });
try {
  await submit({ action: 'sign-in', key });
  await connect();
  const requestInit = { headers: { authorization: `Bearer ${key}` } };
  await client.connect(new StreamableHTTPClientTransport(new URL('/mcp', node.at), { requestInit }));
  const { tools: [{ name }] } = await whileConnecting(() => client.listTools());
  await whileConnecting(() => client.callTool({ name, arguments: {} }));
} catch (error) {
  console.error(error);
  process.exitCode = 1;
}
await client.close();
await node.end();
process.exit();
