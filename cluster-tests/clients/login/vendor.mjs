// A server on the TypeScript SDK, whose tool `whoami` names the account that it was called with. With an issuer's URL as its
// argument, it serves HTTP to the holders of that issuer's tokens. Without one, it serves stdio to the holder of TOKEN.
// Run by `cluster-tests/tests/real/accounts/browser.rs`.

import { randomUUID } from 'node:crypto';
import { once } from 'node:events';
import { InvalidTokenError } from '@modelcontextprotocol/sdk/server/auth/errors.js';
import { requireBearerAuth } from '@modelcontextprotocol/sdk/server/auth/middleware/bearerAuth.js';
import { getOAuthProtectedResourceMetadataUrl, mcpAuthMetadataRouter } from '@modelcontextprotocol/sdk/server/auth/router.js';
import { createMcpExpressApp } from '@modelcontextprotocol/sdk/server/express.js';
import { McpServer } from '@modelcontextprotocol/sdk/server/mcp.js';
import { StdioServerTransport } from '@modelcontextprotocol/sdk/server/stdio.js';
import { StreamableHTTPServerTransport } from '@modelcontextprotocol/sdk/server/streamableHttp.js';
import { createRemoteJWKSet, jwtVerify } from 'jose';

const SCOPES = ['mcp.read'];

async function serve(transport, account) {
  const server = new McpServer({ name: 'vendor', version: '1' });
  server.registerTool('whoami', {}, () => ({ content: [{ type: 'text', text: account }] }));
  await server.connect(transport);
  return transport;
}

async function serveHttp(issuer) {
  const app = createMcpExpressApp();
  const listener = app.listen(0, '127.0.0.1');
  await once(listener, 'listening');
  const url = new URL(`http://127.0.0.1:${listener.address().port}/mcp`);

  const oauthMetadata = await (await fetch(`${issuer}/.well-known/openid-configuration`)).json();
  const keys = createRemoteJWKSet(new URL(oauthMetadata.jwks_uri));
  const verifier = {
    async verifyAccessToken(token) {
      const { payload } = await jwtVerify(token, keys, { issuer, audience: url.href }).catch((error) => {
        throw new InvalidTokenError(error.code);
      });
      return { token, clientId: payload.client_id, scopes: payload.scope.split(' '), expiresAt: payload.exp, extra: payload };
    },
  };
  app.use(mcpAuthMetadataRouter({ oauthMetadata, resourceServerUrl: url, scopesSupported: SCOPES }));
  app.use(requireBearerAuth({ verifier, requiredScopes: SCOPES, resourceMetadataUrl: getOAuthProtectedResourceMetadataUrl(url) }));

  // A session is found only with a token of the account that has opened it.
  const sessions = new Map();
  app.all('/mcp', async (request, response) => {
    const [account, id] = [request.auth.extra.sub, request.headers['mcp-session-id']];
    const transport = id ? sessions.get(`${account} ${id}`) : await serve(new StreamableHTTPServerTransport({
      sessionIdGenerator: randomUUID,
      onsessioninitialized: (opened) => sessions.set(`${account} ${opened}`, transport),
    }), account);
    await (transport ? transport.handleRequest(request, response, request.body) : response.sendStatus(404));
  });
  console.log(`ready ${url}`);
}

const [issuer] = process.argv.slice(2);
await (issuer ? serveHttp(issuer) : serve(new StdioServerTransport(), process.env.TOKEN.replace('token-of-', '')));
