// An authorization server for the tests, configured like one of those that people have. Its forms log in whoever submits them.
// Run by `cluster-tests/tests/real/logins.rs` with PORT KIND CALLBACK...; says `ready` once it listens.

import { createServer } from 'node:http';
import Provider from 'oidc-provider';

const [port, kind, ...callbacks] = process.argv.slice(2);
const AUDIENCE = 'api-client-id';
const SCOPES = ['openid', 'offline_access', 'mcp.read', 'mcp.write'];

// 'open' lets clients register themselves and understands resources, as MCP asks for. The others know a single client:
// 'entra' refuses a login that names a resource or no scope, 'okta' writes the scopes of a token as a list.
const isOpen = kind === 'open';
const resourceIndicators = {
  enabled: true,
  defaultResource: (_context, _client, named) => named ?? 'https://api.example',
  useGrantedResource: () => true,
  getResourceServerInfo: (_context, named) => ({
    scope: SCOPES.join(' '), audience: isOpen ? named : AUDIENCE, accessTokenFormat: 'jwt', accessTokenTTL: 600,
  }),
};
const registered = {
  client_id: 'registered-by-hand',
  application_type: 'native',
  token_endpoint_auth_method: 'none',
  redirect_uris: callbacks,
  grant_types: ['authorization_code', 'refresh_token'],
  response_types: ['code'],
};

const provider = new Provider(`http://localhost:${port}`, {
  clients: isOpen ? [] : [registered],
  features: { devInteractions: { enabled: true }, registration: { enabled: isOpen }, resourceIndicators },
  scopes: SCOPES,
  clientDefaults: { application_type: 'native' },
  extraTokenClaims: (_context, token) => (kind === 'okta' ? { scp: [...token.scopes] } : {}),
  issueRefreshToken: () => true,
  ttl: Object.fromEntries(['AccessToken', 'AuthorizationCode', 'Grant', 'IdToken', 'Interaction', 'RefreshToken', 'Session'].map((what) => [what, 600])),
  findAccount: (_context, id) => ({ accountId: id, claims: () => ({ sub: id }) }),
});
provider.use(async (context, next) => {
  const asked = new URL(context.url, 'http://issuer').searchParams;
  if (kind === 'entra' && context.path === '/auth' && (asked.has('resource') || !asked.has('scope'))) {
    context.status = 400;
    context.body = 'this issuer knows no resource parameter, and needs a scope';
    return;
  }
  await next();
  // The provider's pages import a font from the internet.
  if (typeof context.body === 'string') context.body = context.body.replace(/@import url\(.*?\);/g, '');
});
createServer(provider.callback()).listen(Number(port), '127.0.0.1', () => console.log('ready'));
