// The table of routes, with their auth, tool rules and recent calls.

import { emptyRow, figure, head, keyed, say } from './build.js';
import { count, latency } from './words.js';

const COLUMNS = [
  ['Route'], ['Calls/min', 'number'], ['Errors', 'number'], ['Refused', 'number'], ['p50', 'number'], ['p99', 'number'],
  ['Kind', 'wrapped'], ['Auth', 'wrapped'], ['Tool rules', 'wrapped lines'],
];

export function showRoutes(into, { routes }) {
  head(into.head, COLUMNS);
  keyed(into.body, routes, (route) => route.path, () => emptyRow(COLUMNS), fill);
  const legend = 'The last minute on all nodes. Refused: requests that Ringway answered itself, such as those with a wrong key.';
  say(into.note, routes.length > 0 ? legend : 'This node has no routes.');
}

function fill(row, route) {
  const [path, calls, errors, refused, p50, p99, kind, auth, rules] = row.cells;
  const recent = route.last_minute;
  figure(path, 'path', route.path);
  for (const [name, cell] of Object.entries({ calls, errors, refused })) figure(cell, name, recent[name], count(recent[name]));
  errors.classList.toggle('bad', recent.errors > 0);
  figure(p50, 'p50_ms', recent.p50_ms, latency(recent.p50_ms ?? 0));
  figure(p99, 'p99_ms', recent.p99_ms, latency(recent.p99_ms ?? 0));
  figure(kind, 'kind', route.kind, route.members.length > 0 ? `merges ${route.members.join(', ')}` : route.kind);
  figure(auth, 'auth', route.auth ?? 'none');
  auth.classList.toggle('warn', !route.auth);
  figure(rules, 'rules', route.rules && [...route.rules, 'otherwise deny'].join('\n'));
}
