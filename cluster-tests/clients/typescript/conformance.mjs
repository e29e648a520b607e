// An MCP client for the client half of the conformance suite, which gives the URL of its own server as the last argument. With
// RINGWAY set to the program, it starts a node in front of that server, and reaches the server's address through it, as
// clients do where a public name leads to a gateway. Run by `cluster-tests/src/real/conformance.rs`.

import { request } from 'node:http';
import { Readable } from 'node:stream';
import { Client, StreamableHTTPClientTransport, UnauthorizedError } from '@modelcontextprotocol/client';
import { startNode } from './node.mjs';

const CALLBACK = 'http://localhost:3000/callback';
const LOGINS_MAX = 4;

const server = new URL(process.argv.at(-1));
const { client_id, client_secret } = JSON.parse(process.env.MCP_CONFORMANCE_CONTEXT ?? '{}');

function gateway(program) {
  const mcp = `[[route]]\npath = "${server.pathname}"\nupstream = "${server}"\n`;
  // A login may need pages anywhere at the server.
  const others = `[[route]]\npath = "/"\naffinity = "none"\nupstream = "${server.origin}"\n`;
  return startNode(program, { 'node.toml': server.pathname === '/' ? mcp : mcp + others });
}

const node = process.env.RINGWAY ? await gateway(process.env.RINGWAY) : null;

/** `fetch`, but what is for the server goes to the node, under the server's name. */
async function throughNode(input, init = {}) {
  const url = new URL(input);
  if (!node || url.port !== server.port) return fetch(input, init);
  const headers = { ...Object.fromEntries(new Headers(init.headers)), host: url.host };
  const { method = 'GET', signal, body } = init;
  const { hostname: host, port } = node.at;
  const answer = await new Promise((resolve, reject) => {
    const asked = request({ host, port, path: url.pathname + url.search, method, headers, signal: signal ?? undefined }, resolve);
    asked.on('error', reject);
    asked.end(body ? String(body) : undefined);
  });
  const told = new Headers();
  for (let at = 0; at < answer.rawHeaders.length; at += 2) told.append(answer.rawHeaders[at], answer.rawHeaders[at + 1]);
  const hasBody = ![204, 304].includes(answer.statusCode);
  return new Response(hasBody ? Readable.toWeb(answer) : null, { status: answer.statusCode, headers: told });
}

/** The suite's issuer logs everybody in at once. */
const authProvider = {
  redirectUrl: CALLBACK,
  clientMetadataUrl: 'https://conformance-test.local/client-metadata.json',
  clientMetadata: {
    client_name: 'conformance',
    redirect_uris: [CALLBACK],
    grant_types: ['authorization_code', 'refresh_token'],
    response_types: ['code'],
    token_endpoint_auth_method: 'client_secret_post',
  },
  kept: { client: client_id && { client_id, client_secret, redirect_uris: [CALLBACK] } },
  clientInformation() { return this.kept.client; },
  saveClientInformation(client) { this.kept.client = client; },
  tokens() { return this.kept.tokens; },
  saveTokens(tokens) { this.kept.tokens = tokens; },
  codeVerifier() { return this.kept.verifier; },
  saveCodeVerifier(verifier) { this.kept.verifier = verifier; },
  discoveryState() { return this.kept.discovery; },
  saveDiscoveryState(discovery) { this.kept.discovery = discovery; },
  async redirectToAuthorization(url) {
    const answer = await fetch(url, { redirect: 'manual' });
    this.back = new URL(answer.headers.get('location')).searchParams;
  },
};

const needsLogin = process.env.MCP_CONFORMANCE_SCENARIO?.startsWith('auth/');
const transport = () => new StreamableHTTPClientTransport(server, {
  fetch: throughNode, authProvider: needsLogin ? authProvider : undefined,
});

async function loggedIn(act) {
  for (let logins = 0; ; logins += 1) {
    try {
      return await act();
    } catch (error) {
      if (!(error instanceof UnauthorizedError) || logins === LOGINS_MAX) throw error;
      await transport().finishAuth(authProvider.back);
    }
  }
}

let code = 0;
try {
  const client = new Client({ name: 'conformance', version: '1' }, { versionNegotiation: { mode: 'auto' } });
  await loggedIn(() => client.connect(transport()));
  const { tools } = await loggedIn(() => client.listTools());
  for (const { name } of tools) await loggedIn(() => client.callTool({ name, arguments: { a: 2, b: 3 } }));
  await client.close();
} catch (error) {
  console.error(error);
  code = 1;
}
await node?.end();
process.exit(code);
