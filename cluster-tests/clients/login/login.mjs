// Logs in as a user of an MCP client would, by the TypeScript SDK, at each of the URLs. A round calls the counter at each, loses the
// access token, and calls again. There is one round at once and one for each line on stdin; each prints a line of JSON.
// With ACT_AS, that user logs in, and a round calls every listed tool instead.
// Run by `cluster-tests/tests/real/logins.rs`; `login.py` in the Python set does the same.

import { createInterface } from 'node:readline';
import { UnauthorizedError } from '@modelcontextprotocol/sdk/client/auth.js';
import { Client } from '@modelcontextprotocol/sdk/client/index.js';
import { StreamableHTTPClientTransport } from '@modelcontextprotocol/sdk/client/streamableHttp.js';

// Where a client listens for its user's browser. Nobody connects to it here.
const CALLBACK = 'http://127.0.0.1:33418/callback';
const STEPS_MAX = 20;
const { ACT_AS } = process.env;

/** Keeps what a client keeps on its disk. */
class Memory {
  redirectUrl = CALLBACK;

  clientMetadata = {
    client_name: 'login test',
    redirect_uris: [CALLBACK],
    token_endpoint_auth_method: 'none',
    grant_types: ['authorization_code', 'refresh_token'],
    scope: 'openid offline_access mcp.read',
  };

  issued = 0;

  clientInformation() { return this.client; }

  saveClientInformation(client) { this.client = client; }

  tokens() { return this.saved; }

  saveTokens(tokens) {
    this.saved = tokens;
    this.issued += 1;
  }

  codeVerifier() { return this.verifier; }

  saveCodeVerifier(verifier) { this.verifier = verifier; }

  redirectToAuthorization(url) { this.begun = url; }
}

/** The user's browser: follows redirects and submits each page's form until it comes back to the client. */
async function browse(begun) {
  const cookies = new Map();
  let [url, form] = [begun, undefined];
  for (let step = 0; step < STEPS_MAX; step += 1) {
    if (String(url).startsWith(CALLBACK)) return new URL(url).searchParams;
    const cookie = [...cookies].map((pair) => pair.join('=')).join('; ');
    const answer = await fetch(url, { method: form ? 'POST' : 'GET', body: form, headers: { cookie }, redirect: 'manual' });
    for (const line of answer.headers.getSetCookie()) {
      const [name, ...value] = line.split(';')[0].split('=');
      cookies.set(name, value.join('='));
    }
    const page = await answer.text();
    const to = answer.headers.get('location') ?? page.match(/<form[^>]*action="([^"]+)"/)?.[1];
    if (!to) throw new Error(`the login ends at ${url} with ${answer.status}: ${page.slice(0, 500)}`);
    // Reversed, so that the fields of the first form win.
    const fields = [...page.matchAll(/name="([^"]+)" value="([^"]+)"/g)].map((found) => found.slice(1)).reverse();
    form = fields.length ? new URLSearchParams({ ...Object.fromEntries(fields), login: ACT_AS ?? 'alice', password: 'any' }) : undefined;
    url = new URL(to, url);
  }
  throw new Error('the login leads in circles');
}

async function logIn(url) {
  const authProvider = new Memory();
  const transport = () => new StreamableHTTPClientTransport(new URL(url), { authProvider });
  const first = transport();
  const refused = await new Client({ name: 'login', version: '1' }).connect(first).catch((error) => error);
  if (!(refused instanceof UnauthorizedError)) throw refused ?? new Error('no login is needed');
  const back = await browse(authProvider.begun);
  if (!back.has('code')) throw new Error(`no code: ${back}`);
  await first.finishAuth(back.get('code'));
  const client = new Client({ name: 'login', version: '1' });
  await client.connect(transport());
  return { client, authProvider };
}

const call = async (client, name) => (await client.callTool({ name, arguments: {} })).content[0].text;

async function countTwice({ client, authProvider }) {
  const count = async () => Number(await call(client, 'count'));
  const [issued, first] = [authProvider.issued, await count()];
  authProvider.saved = { ...authProvider.saved, access_token: 'lost' };
  return { counts: [first, await count()], refreshed: authProvider.issued - issued };
}

async function callAll({ client }) {
  const results = {};
  for (const { name } of (await client.listTools()).tools) results[name] = await call(client, name);
  return results;
}

async function round(loggedIn) {
  const seen = [];
  for (const login of loggedIn) seen.push(await (ACT_AS ? callAll(login) : countTwice(login)));
  console.log(JSON.stringify(seen));
}

const loggedIn = [];
for (const url of process.argv.slice(2)) loggedIn.push(await logIn(url));
await round(loggedIn);
for await (const _ of createInterface({ input: process.stdin })) await round(loggedIn);
process.exit(0);
