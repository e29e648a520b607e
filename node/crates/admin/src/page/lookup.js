// The form that looks up a session id or a key, and its result.

import { figure, make } from './build.js';
import { swatch } from './colours.js';
import { callerLink } from './filter.js';
import { list, moment, percent } from './words.js';

// A whole id is a secret, so it stays out of the URL and the browser's history.
const STORED = 'ringway-lookup';

/** The kind and text being looked up, or null. */
let asked = JSON.parse(sessionStorage.getItem(STORED));

export function lookupPath() {
  if (asked === null) return null;
  const text = encodeURIComponent(asked.text);
  return asked.kind === 'session' ? `/v1/sessions/${text}` : `/v1/ring/lookup?key=${text}`;
}

/** Calls `begun()` when another id or key is submitted. */
export function listenToLookups(form, begun) {
  if (asked !== null) {
    form.elements.look.value = asked.text;
    form.elements.kind.value = asked.kind;
  }
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    const text = form.elements.look.value.trim();
    if (text === '') return;
    asked = { kind: form.elements.kind.value, text };
    sessionStorage.setItem(STORED, JSON.stringify(asked));
    begun();
  });
}

let written = null;

/** Updates the result only if it has changed, since screen readers read it aloud and it is polled. */
export function showFound(into, found) {
  const text = JSON.stringify(found);
  if (written === text) return;
  written = text;
  const owner = make('span');
  figure(owner, 'owner', found.owner, found.owner ?? undefined);
  if (found.owner !== null) owner.prepend(swatch(found.owner));
  const others = (found.successors ?? []).filter((name) => name !== found.owner);
  const facts = [
    ['State', fact('state', found.state)],
    ['Caller', found.caller ? callerLink(found) : '–'],
    ['Route', fact('route', found.route)],
    ['Replica', fact('replica', found.replica)],
    ['Owner', owner],
    ['Home', fact('home', found.home)],
    ['Epoch', fact('epoch', found.epoch)],
    ['Next on the ring', fact('successors', others.length > 0 ? others.join(' ') : null, list(others))],
    ['Place on the ring', fact('position', found.position, percent(found.position ?? 0))],
    ...(found.members ?? []).map(member),
  ];
  const rows = facts.flatMap(([title, value]) => [make('dt', {}, title), make('dd', {}, value)]);
  const history = found.events?.length ? [make('ol', { class: 'history' }, ...found.events.map(entry))] : [];
  into.replaceChildren(make('p', { id: 'why' }, found.why), make('dl', { class: 'facts' }, ...rows), ...history);
}

/** The title and value for one member of a merged session. */
function member({ route, state, owner }) {
  return [`Member ${route}`, make('span', {}, owner === null ? state : `${state} on ${owner}`)];
}

/** What a node has logged about the session. */
function entry({ at, node, level, msg, ...facts }) {
  const date = new Date(at);
  const told = Object.entries(facts).map(([name, value]) => `${name}: ${value}`).join(', ');
  return make(
    'li',
    { 'data-level': level, 'data-of': node },
    make('time', { datetime: date.toISOString(), title: date.toISOString() }, moment(date)),
    make('span', {}, swatch(node), make('b', {}, node), ` ${msg} `, make('small', {}, told)),
  );
}

/** Replaces the result with the reason that there is none. */
export function showNoResult(into, words, tone) {
  written = null;
  into.replaceChildren(make('p', { class: tone }, words));
}

function fact(name, value, text) {
  const span = make('span');
  figure(span, name, value, text);
  return span;
}
