// Logs in with client credentials at each URL, calls a tool twice, and prints the results and errors as one line of JSON.
// SDK names the major version.

const modules = process.env.SDK === '1'
  ? ['index', 'streamableHttp', 'auth-extensions'].map((name) => `sdk/client/${name}.js`)
  : ['client'];
const sdk = Object.assign({}, ...await Promise.all(modules.map((name) => import(`@modelcontextprotocol/${name}`))));

async function callTwice(url) {
  const client = new sdk.Client({ name: 'twice', version: '1' });
  const authProvider = new sdk.ClientCredentialsProvider({ clientId: 'id', clientSecret: 'secret' });
  await client.connect(new sdk.StreamableHTTPClientTransport(new URL(url), { authProvider }));
  const call = () => client.callTool({ name: 'work' }).then((result) => result.content[0].text, String);
  return [await call(), await call()];
}

console.log(JSON.stringify(await Promise.all(process.argv.slice(1).map(callTwice))));
process.exit(0);
