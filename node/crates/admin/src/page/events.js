// The list of events, newest first.

import { make } from './build.js';
import { swatch } from './colours.js';
import { duration, list, moment, plural } from './words.js';

const SHOWN_MAX = 200;
// Of a burst of events, screen readers are given only the last one, after this pause.
const SPOKEN_AFTER_MS = 1_500;

/** How a node's death was detected. */
const DEATHS = {
  proven: 'its process has ended',
  silent: 'it was silent for too long',
  agreed: 'its witnesses agreed on it',
};

let speaking = 0;

export function clearEvents(into) {
  into.list.replaceChildren();
  into.none.hidden = false;
}

export function showEvent(into, event, isNews) {
  into.none.hidden = true;
  // An event from another node may arrive after later ones.
  const made = entry(event, isNews);
  const earlier = Array.from(into.list.children).find((item) => item.firstChild.dateTime <= made.firstChild.dateTime);
  into.list.insertBefore(made, earlier ?? null);
  while (into.list.children.length > SHOWN_MAX) into.list.lastElementChild.remove();
  if (isNews) speak(into.spoken, `${subject(event) ?? 'Some events'} ${words(event)}`);
}

/** The node that the event is about; `event.node` is the one that reported it. */
function subject(event) {
  return event.name ?? event.node;
}

function entry(event, isNews) {
  const at = new Date(event.at ?? Date.now());
  const name = subject(event);
  const who = name === undefined ? [] : [swatch(name), make('b', {}, name), ' '];
  const said = make('span', {}, ...who, words(event));
  if (event.name !== undefined && event.name !== event.node) said.append(' ', make('small', {}, `seen by ${event.node}`));
  return make(
    'li',
    { class: isNews ? 'fresh' : '', 'data-kind': event.kind, 'data-of': name ?? '', 'data-event': event.id ?? '' },
    make('time', { datetime: at.toISOString(), title: at.toISOString() }, moment(at)),
    said,
  );
}

/** The rest of the sentence that begins with the node's name. An unknown kind is shown with its fields. */
function words(event) {
  switch (event.kind) {
    case 'joined': return 'has joined';
    case 'active': return 'is active';
    case 'draining': return 'is draining: it takes no new sessions';
    case 'left': return 'has left';
    case 'died': return `has died: ${DEATHS[event.how] ?? event.how}`;
    case 'verdict': return event.heirs?.length ? `has ended; its sessions go to ${list(event.heirs)}` : 'has ended, without heirs';
    case 'takeover': return `has taken over ${plural(event.sessions, 'session')} from ${event.from}`;
    case 'reborn': return `was declared dead and continues as a new incarnation${event.moved > 0 ? `; ${plural(event.moved, 'session')} moved` : ''}${event.lost > 0 ? `; ${plural(event.lost, 'session')} lost` : ''}`;
    case 'leased': return 'has acquired its lease and serves sessions';
    case 'parked': return 'has lost its lease: too few other nodes answer it';
    case 'drain_began': return `has begun to drain ${plural(event.sessions, 'session')}, within ${duration(event.deadline_s)}`;
    case 'drain_progress': return `is draining: ${plural(event.sessions, 'session')} left, ${event.busy} of them busy`;
    case 'drain_ended': return `has drained in ${Number(event.seconds).toFixed(1)} s${event.lost > 0 ? `; ${plural(event.lost, 'session')} lost` : ''}${event.kept > 0 ? `; ${plural(event.kept, 'state')} only on its disk` : ''}`;
    case 'session_ended': return `has ended session ${event.session} (${event.route})`;
    case 'upstream_unreachable': return `can't reach ${server(event)}${event.error ? `: ${event.error}` : ''}`;
    case 'upstream_failing': return `finds that ${server(event)} fails${event.error ? `: ${event.error}` : ''}`;
    case 'upstream_back': return `finds that ${server(event)} is back`;
    case 'upstream_retired': return `has taken ${server(event)} out of service`;
    case 'upstream_restored': return `has put ${server(event)} back into service`;
    case 'reloaded': return `has reloaded ${event.what}`;
    case 'refused': return `could not reload ${event.what}: ${event.why}`;
    case 'missed': return `${plural(event.missed, 'event')} missed: they came too fast`;
    default: return `${event.kind} ${rest(event)}`;
  }
}

function server({ upstream, address, route }) {
  return `${upstream}${address ? ` at ${address}` : ''}${route ? ` of ${route}` : ''}`;
}

function rest({ id, at, node, kind, name, ...others }) {
  return Object.entries(others).map(([what, value]) => `${what}: ${typeof value === 'string' ? value : JSON.stringify(value)}`).join(', ');
}

function speak(into, text) {
  clearTimeout(speaking);
  speaking = setTimeout(() => { into.textContent = text; }, SPOKEN_AFTER_MS);
}
