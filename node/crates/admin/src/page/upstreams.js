// The table of the servers behind the nodes.

import { emptyRow, figure, head, keyed, say } from './build.js';
import { count, duration, list } from './words.js';

const COLUMNS = [
  ['Route'], ['Server'], ['Address', 'spare'], ['State'], ['Sessions', 'number'], ['Callers', 'number'],
  ['Seen so by', 'spare'], ['Last error'],
];

const SIGNS = { up: '●', failing: '◐', unreachable: '✕', retired: '◌' };

export function showUpstreams(into, { upstreams }) {
  head(into.head, COLUMNS);
  const key = ({ route, upstream, address }) => JSON.stringify([route, upstream, address]);
  keyed(into.body, upstreams, key, () => emptyRow(COLUMNS), fill);
  into.none.hidden = upstreams.length > 0;
}

function fill(made, seen) {
  const [route, upstream, address, state, sessions, callers, nodes, error] = made.cells;
  figure(route, 'route', seen.route);
  figure(upstream, 'upstream', seen.upstream);
  upstream.className = 'mono';
  figure(address, 'address', seen.address);
  state.className = `phase ${seen.state}`;
  figure(state, 'state', seen.state, `${SIGNS[seen.state] ?? '?'} ${seen.state}`);
  figure(sessions, 'sessions', seen.sessions, count(seen.sessions));
  figure(callers, 'callers', seen.callers, count(seen.callers));
  const same = seen.nodes.filter((node) => node.state === seen.state);
  say(nodes, same.length === seen.nodes.length ? 'all nodes' : list(same.map((node) => node.name)));
  const last = seen.last_error;
  figure(error, 'error', last?.what, last ? `${duration(last.age_s)} ago: ${last.what}` : undefined);
  error.className = 'wrapped';
}
