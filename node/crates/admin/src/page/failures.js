// The list of recent failed requests. Equal ones share an entry, with the latest stderr on demand.

import { keyed, make, say } from './build.js';
import { filterQuery, whoOf } from './filter.js';
import { count, moment, plural } from './words.js';

const GROUPS_SHOWN = 8;
const LIMIT = 100;

const isExpanded = (into) => into.more.getAttribute('aria-expanded') === 'true';

/** Returns null while a stderr is open, because new failures would push it out of the list. */
export function failuresPath(into) {
  if (into.body.querySelector('[open]')) return null;
  const query = filterQuery();
  query.set('limit', LIMIT);
  return `/v1/failures?${query}`;
}

/** Calls `changed()` when the path may have changed. */
export function listenToFailures(into, changed) {
  into.body.addEventListener('toggle', changed, { capture: true });
  into.more.addEventListener('click', () => {
    into.more.setAttribute('aria-expanded', String(!isExpanded(into)));
    for (const stderr of into.body.querySelectorAll('[open]')) stderr.open = false;
    changed();
  });
}

/** `answer` is null until the node has answered for the chosen filter. */
export function showFailures(into, answer) {
  const failures = answer?.failures ?? [];
  const groups = groupEqual(failures);
  keyed(into.body, isExpanded(into) ? groups : groups.slice(0, GROUPS_SHOWN), (group) => group.key, entry, fill);
  into.more.hidden = groups.length <= GROUPS_SHOWN;
  say(into.more, isExpanded(into) ? 'Show fewer failures' : `Show all ${groups.length} different failures`);
  const order = answer?.more ? 'newest first; earlier ones are neither shown nor counted' : 'newest first';
  const scope = filterQuery().size > 0 ? ' for this filter' : '';
  say(into.note, answer ? `${failures.length > 0 ? order : 'none recorded'}${scope}` : 'asking…');
}

/** Groups failures that read the same apart from time, node and stderr. Both lists are newest first. */
function groupEqual(failures) {
  const groups = new Map();
  for (const failure of failures) {
    const { caller, client, route, via, tool, method, replica, reason, cause } = failure;
    const key = JSON.stringify([caller ?? client, route, via, tool ?? method, replica, reason, cause]);
    if (!groups.has(key)) groups.set(key, { key, latest: failure, times: 0, nodes: new Set(), stderr: [] });
    const group = groups.get(key);
    group.times += 1 + failure.repeats;
    group.nodes.add(failure.node);
    if (group.stderr.length === 0) group.stderr = failure.stderr;
  }
  return [...groups.values()];
}

function entry({ latest: failure }) {
  const route = [failure.route, failure.via].filter(Boolean).join(' via ');
  const call = [whoOf(failure), make('span', {}, route), make('code', {}, failure.tool ?? failure.method ?? '')];
  const text = make(
    'div',
    {},
    make('p', { class: 'call' }, ...call, make('code', { class: 'reason' }, failure.reason)),
    make('p', { class: 'soft' }),
  );
  return make('li', {}, make('div', {}, make('time'), ' ', make('span', { class: 'times' })), text);
}

function fill(item, { latest, times, nodes, stderr }) {
  const at = new Date(latest.at);
  const time = item.querySelector('time');
  time.dateTime = at.toISOString();
  time.title = `Latest: ${at.toISOString()}`;
  say(time, moment(at));
  say(item.querySelector('.times'), times > 1 ? `${count(times)} times` : '');
  const others = nodes.size > 1 ? ` and ${plural(nodes.size - 1, 'other')}` : '';
  const replica = latest.replica ? `replica ${latest.replica}, ` : '';
  say(item.querySelector('p.soft'), `${latest.cause} (${replica}node\u00a0${latest.node}${others})`);

  if (stderr.length === 0) return;
  if (!item.querySelector('details')) item.lastChild.append(make('details', {}, make('summary'), make('pre', { class: 'mono' })));
  say(item.querySelector('summary'), `${times > 1 ? 'latest ' : ''}stderr, ${plural(stderr.length, 'line')}`);
  say(item.querySelector('pre'), stderr.join('\n'));
}
