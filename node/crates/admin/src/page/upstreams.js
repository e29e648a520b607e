// The table of the servers behind the nodes.

import { emptyRow, figure, head, keyed, make, say } from './build.js';
import { whoOf } from './filter.js';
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
  const retired = upstreams.filter(({ users }) => users?.length > 0);
  keyed(into.retired, retired, key, () => make('li', {}, make('p'), make('ul', { class: 'inline' })), fillRetired);
}

/** Lists who still uses a retired server. The node names only the most recently active. */
function fillRetired(item, { route, upstream, address, users, sessions_in_use: sessions, callers }) {
  const more = sessions + callers - users.length;
  const rest = more > 0 ? `, besides ${count(more)} less recently active` : '';
  say(item.firstChild, `Still using the retired ${upstream}${address ? ` at ${address}` : ''} of ${route}${rest}:`);
  const create = (user) => make('li', {}, whoOf({ ...user, client: user.address ?? user.session }), ' ', make('small'));
  keyed(item.lastChild, users, (user) => user.session ?? user.key, create, (entry, user) => {
    say(entry.lastChild, `idle ${duration(user.idle_s)}`);
  });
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
