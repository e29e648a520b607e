// The table of the servers behind the nodes, and what the verdict on the cluster says of them.

import { emptyRow, figure, head, keyed, say } from './build.js';
import { count, duration, list, plural } from './words.js';

const COLUMNS = [
  ['Route'], ['Server'], ['Address', 'spare'], ['State'], ['Sessions', 'number'], ['Seen so by', 'spare'], ['Last error'],
];

const SIGNS = { up: '●', failing: '◐', unreachable: '✕', retired: '◌' };
const WORDS = { failing: 'fails', unreachable: 'can\'t be reached' };
// The verdict names this many; the table has them all.
const NAMED_MAX = 3;

export function showUpstreams(into, { upstreams }) {
  head(into.head, COLUMNS);
  const key = ({ route, upstream, address }) => JSON.stringify([route, upstream, address]);
  keyed(into.body, upstreams, key, () => emptyRow(COLUMNS), fill);
  into.none.hidden = upstreams.length > 0;
}

function fill(made, seen) {
  const [route, upstream, address, state, sessions, nodes, error] = made.cells;
  figure(route, 'route', seen.route);
  figure(upstream, 'upstream', seen.upstream);
  upstream.className = 'mono';
  figure(address, 'address', seen.address);
  state.className = `phase ${seen.state}`;
  figure(state, 'state', seen.state, `${SIGNS[seen.state] ?? '?'} ${seen.state}`);
  figure(sessions, 'sessions', seen.sessions, count(seen.sessions));
  const same = seen.nodes.filter((node) => node.state === seen.state);
  say(nodes, same.length === seen.nodes.length ? 'all nodes' : list(same.map((node) => node.name)));
  const last = seen.last_error;
  figure(error, 'error', last?.what, last ? `${duration(last.age_s)} ago: ${last.what}` : undefined);
  error.className = 'wrapped';
}

/** What is wrong with the servers, as a sentence and the verdict's colour; null if nothing is. */
export function troubleOfServers(seen) {
  const upstreams = seen?.upstreams ?? [];
  const bad = upstreams.filter(({ state }) => state in WORDS);
  const routes = new Set(upstreams.map(({ route }) => route));
  const idle = [...routes].filter((path) => upstreams.every(({ route, state }) => route !== path || state === 'retired'));
  // A server of several routes is named once.
  const words = new Set(bad.map(({ upstream, address, state }) => `${upstream}${address ? ` at ${address}` : ''} ${WORDS[state]}`));
  const named = [...words].slice(0, NAMED_MAX);
  const rest = words.size - named.length;
  if (rest > 0) named.push(`${plural(rest, 'more server')} ${rest === 1 ? 'is' : 'are'} out of order`);
  if (idle.length > 0) named.push(`${list(idle)} ${idle.length === 1 ? 'has' : 'have'} no server in service`);
  if (named.length === 0) return null;
  const isBad = idle.length > 0 || bad.some(({ state }) => state === 'unreachable');
  return [`${named.join('; ')}. `, isBad ? 'bad' : 'warn'];
}
