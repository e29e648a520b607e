// The table of the cluster's sessions, in pages. Each page names the beginning of the next one; the earlier ones are
// remembered here.

import { figure, head, keyed, make, say } from './build.js';
import { swatch } from './colours.js';
import { filterQuery, linkCaller } from './filter.js';
import { callerOf, count, duration, plural, size } from './words.js';

const LIMIT = 25;

const COLUMNS = [
  ['Session'], ['Caller', 'cut'], ['Route'], ['Replica', 'mono'], ['Owner'], ['State'], ['Epoch', 'number'], ['Age', 'number'], ['Idle for', 'number'],
  ['Streams', 'number'], ['Saved', 'number'], ['Client'], ['Protocol', 'spare'],
];

/** The `after` values of the pages up to the current one; null for the first. */
let begins = [null];
let next = null;
/** The ids of the merged sessions whose members are shown. */
const expanded = new Set();

export function sessionsPath() {
  const query = filterQuery();
  // A session has no tool.
  query.delete('tool');
  query.set('group', 1);
  query.set('limit', LIMIT);
  if (begins.at(-1) !== null) query.set('after', begins.at(-1));
  return `/v1/sessions?${query}`;
}

export function returnToFirstPage() {
  begins = [null];
}

/** Calls `turned()` when another page is chosen. */
export function turnPages({ first, back, forward }, turned) {
  const turn = (change) => () => {
    change();
    turned();
  };
  first.addEventListener('click', turn(returnToFirstPage));
  back.addEventListener('click', turn(() => { if (begins.length > 1) begins.pop(); }));
  forward.addEventListener('click', turn(() => { if (next !== null) begins.push(next); next = null; }));
}

/** Calls `lookUp(id)` when a session's id is clicked. */
export function showSessions(into, json, lookUp) {
  next = json.next ?? null;
  head(into.head, COLUMNS);
  keyed(into.body, json.sessions, (session) => session.id, (session) => row(session, lookUp), fill);
  foldMembers(into.body);
  into.none.hidden = json.sessions.length > 0;
  const page = begins.length;
  into.page.textContent = `page ${page}`;
  setEnabled(into.first, page > 1);
  setEnabled(into.back, page > 1);
  setEnabled(into.forward, next !== null);
}

/** A disabled button would keep the focus and block the keyboard, so the table gets it. */
function setEnabled(button, enabled) {
  if (!enabled && document.activeElement === button) button.closest('details').querySelector('[tabindex]').focus();
  button.disabled = !enabled;
}

function row(session, lookUp) {
  const button = make('button', { type: 'button', class: 'name mono', title: 'look it up', 'data-figure': 'id', 'data-value': session.id }, session.id);
  button.addEventListener('click', () => lookUp(session.id));
  const cells = COLUMNS.slice(1).map(([, kind]) => make('td', { class: kind ?? '' }));
  const fold = make('button', { type: 'button', class: 'fold' });
  fold.addEventListener('click', () => {
    if (!expanded.delete(session.id)) expanded.add(session.id);
    foldMembers(fold.closest('tbody'));
  });
  return make('tr', { 'data-session': session.id }, make('th', { scope: 'row' }, button, fold), ...cells);
}

/** Shows or hides the member rows under each merged session. */
function foldMembers(body) {
  const rows = [...body.rows];
  for (const made of rows) {
    const { session, memberOf } = made.dataset;
    const members = rows.filter((other) => other.dataset.memberOf === session).length;
    const fold = made.querySelector('.fold');
    made.hidden = memberOf !== '' && !expanded.has(memberOf);
    fold.hidden = members === 0;
    fold.setAttribute('aria-expanded', String(expanded.has(session)));
    say(fold, `${expanded.has(session) ? '▾' : '▸'} ${plural(members, 'member')}`);
  }
}

function fill(made, session) {
  const [, caller, route, replica, owner, state, epoch, age, idle, streams, saved, client, protocol] = made.cells;
  made.dataset.memberOf = session.member_of ?? '';
  made.classList.toggle('member', Boolean(session.member_of));
  figure(caller, 'caller', session.caller, callerOf(session));
  linkCaller(caller, session);
  if (owner.dataset.value !== String(session.owner)) {
    figure(owner, 'owner', session.owner);
    if (session.owner !== null) owner.prepend(swatch(session.owner));
  }
  state.className = `phase ${session.state}`;
  figure(state, 'state', session.state, session.asleep ? `${session.state}, asleep` : session.state);
  figure(epoch, 'epoch', session.epoch, count(session.epoch ?? 0));
  figure(age, 'age_s', session.age_s, duration(session.age_s ?? 0));
  figure(idle, 'idle_s', session.idle_s, duration(session.idle_s ?? 0));
  figure(streams, 'streams', session.streams, count(session.streams ?? 0));
  figure(saved, 'saved', session.saved?.bytes ?? null, session.saved && size(session.saved.bytes));
  saved.title = session.saved ? `the state of its server, changed ${duration(session.saved.age_s)} ago` : '';
  const stateId = session.caller_state ?? session.shared_state;
  if (stateId) {
    figure(saved, 'saved', stateId, session.shared_state ? 'shared' : 'per caller');
    saved.title = `saved state ${stateId}`;
  }
  figure(route, 'route', session.route);
  route.className = 'mono';
  figure(replica, 'replica', session.replica);
  figure(client, 'client', session.client);
  // A client chooses its name, which may be long: the style cuts it off, the tooltip shows all.
  client.className = 'cut';
  client.title = session.client ?? '';
  figure(protocol, 'protocol', session.protocol);
}
