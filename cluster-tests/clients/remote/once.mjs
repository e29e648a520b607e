// Calls a tool at a URL with the given JSON arguments, and prints the result or the error as one line of JSON.
// SDK names the major version.

const modules = process.env.SDK === '1' ? ['sdk/client/index.js', 'sdk/client/streamableHttp.js'] : ['client'];
const sdk = Object.assign({}, ...await Promise.all(modules.map((name) => import(`@modelcontextprotocol/${name}`))));

const [url, input] = process.argv.slice(1);
const client = new sdk.Client({ name: 'once', version: '1' });
await client.connect(new sdk.StreamableHTTPClientTransport(new URL(url)));
const call = client.callTool({ name: 'work', arguments: JSON.parse(input) });
console.log(JSON.stringify([await call.then((result) => result.content[0].text, String)]));
process.exit(0);
