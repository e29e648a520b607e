// The list of recent failed requests, each with its server's stderr on demand.

import { keyed, make, say } from './build.js';
import { callerLink, chosenCaller } from './filter.js';
import { moment, plural } from './words.js';

const LIMIT = 8;
const LIMIT_EXPANDED = 100;

const isExpanded = (into) => into.more.getAttribute('aria-expanded') === 'true';

/** Returns null while a stderr is open, because new failures would push it out of the list. */
export function failuresPath(into) {
  if (into.body.querySelector('[open]')) return null;
  const query = new URLSearchParams({ limit: isExpanded(into) ? LIMIT_EXPANDED : LIMIT });
  if (chosenCaller()) query.set('caller', chosenCaller());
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

/** `answer` is null until the node has answered for the chosen caller. */
export function showFailures(into, answer) {
  const failures = answer?.failures ?? [];
  keyed(into.body, failures, (failure) => JSON.stringify(failure), entry, () => {});
  into.more.hidden = !answer?.more && failures.length <= LIMIT;
  say(into.more, isExpanded(into) ? 'Show fewer failures' : `Show up to ${LIMIT_EXPANDED} failures`);
  const scope = chosenCaller() ? ' for this caller' : '';
  say(into.note, answer ? `${failures.length > 0 ? 'newest first' : 'none recorded'}${scope}` : 'asking…');
}

function entry(failure) {
  const at = new Date(failure.at);
  const caller = failure.caller ? callerLink(failure) : make('span', { class: 'soft' }, failure.client ?? 'no caller');
  const route = [failure.route, failure.via].filter(Boolean).join(' via ');
  const call = [caller, make('span', {}, route), make('code', {}, failure.tool ?? failure.method ?? '')];
  const text = make(
    'div',
    {},
    make('p', { class: 'call' }, ...call, make('code', { class: 'reason' }, failure.reason)),
    make('p', { class: 'soft' }, `${failure.cause} (node\u00a0${failure.node})`),
  );
  if (failure.stderr.length > 0) {
    const summary = make('summary', {}, `stderr, ${plural(failure.stderr.length, 'line')}`);
    text.append(make('details', {}, summary, make('pre', { class: 'mono' }, failure.stderr.join('\n'))));
  }
  return make('li', {}, make('time', { datetime: at.toISOString(), title: at.toISOString() }, moment(at)), text);
}
