// The table of nodes: phase and addresses from gossip, each node's own counters, and its share of the ring.

import { figure, head, keyed, make, say } from './build.js';
import { swatch } from './colours.js';
import { shorten } from './shorten.js';
import { compareNames, count, list, percent } from './words.js';

const COLUMNS = [
  ['Node'], ['Phase'], ['Zone', 'zone'], ['Share', 'number'], ['Live', 'number'], ['Idle', 'number'], ['Streams', 'number'],
  ['Children', 'number'], ['Requests', 'number'], ['Lease'], ['Clients', 'spare'], ['Admin', 'spare'],
  ['Version', 'spare'],
];

const SIGNS = { active: '●', joining: '◐', draining: '◌', parked: '■', silent: '?', unknown: '?', left: '○', dead: '✕' };

/** A member's phase, or the condition that matters more than its phase. */
export const shownPhase = (member) => ['left', 'silent', 'parked'].find((key) => member[key]) ?? member.phase;

/** With more nodes, colours repeat and a name such as ringway-1 no longer fits along its segment of the ring. */
const SMALL_CLUSTER_MAX = 8;
/** With a longer name, the table does not fit beside the ring. */
const NARROW_NAME_MAX = 10;

export const isLarge = (nodes) => nodes.length > SMALL_CLUSTER_MAX;

export const isDown = (member) => ['dead', 'parked', 'silent'].includes(shownPhase(member));

export const needsFullWidth = (members) => isLarge(members) || members.some(({ name, zone }) => zone || name.length > NARROW_NAME_MAX);

/** Lists the nodes of a large cluster that are down, since a dead node has no place on the ring. */
export function showDown(into, members) {
  const down = isLarge(members) ? ordered(members).filter(isDown) : [];
  keyed(into.body, down, (member) => member.name, () => make('li'), (item, member) => {
    say(item, `${SIGNS[shownPhase(member)]} ${member.name} is ${shownPhase(member)}`);
  });
  shorten(into.body, into.more, SMALL_CLUSTER_MAX, 'nodes that are down');
}

/** Links to the other nodes' pages, for the time when this node does not answer. */
export function showOtherPages(into, members) {
  const others = members.filter((member) => !member.self && member.dashboard && member.phase !== 'dead');
  const links = others.slice(0, SMALL_CLUSTER_MAX).flatMap(({ name, dashboard }) => [' ', make('a', { href: dashboard }, name)]);
  into.replaceChildren(...(links.length > 0 ? ['Try the page of another node:', ...links] : []));
}

/** Calls `pick(name)` when a node's name is clicked. `isSilent` is whether the node of this page has stopped answering. */
export function showMembers(into, { members, ring, traffic }, { picked, isSilent }, pick) {
  head(into.head, COLUMNS);
  into.body.parentElement.classList.toggle('zoned', (members?.members ?? []).some((member) => member.zone));
  const shares = new Map((ring?.nodes ?? []).map((node) => [node.name, node.share]));
  const own = new Map((traffic?.nodes ?? []).map((node) => [node.name, node]));
  keyed(into.body, ordered(members?.members ?? []), (member) => member.name, (member) => row(member, pick), (child, member) => {
    // A dead node's last counters are outdated, even before the next poll drops them.
    const counted = member.phase === 'dead' || isSilent ? undefined : own.get(member.name);
    fill(child, member, shares.get(member.name), counted, picked === member.name);
    fillPhase(child.cells[1], member, isSilent);
  });
}

/** A large cluster's table scrolls, so the nodes that need attention come first. */
function ordered(members) {
  if (!isLarge(members)) return members;
  const urgency = (member) => (isDown(member) ? 2 : Number(['joining', 'draining'].includes(shownPhase(member))));
  return [...members].sort((one, other) => urgency(other) - urgency(one) || compareNames(one.name, other.name));
}

function row(member, pick) {
  const button = make('button', { type: 'button', class: 'name', 'aria-pressed': 'false' }, swatch(member.name), member.name);
  button.addEventListener('click', () => pick(member.name));
  const cells = COLUMNS.slice(1).map(([, kind]) => make('td', { class: kind ?? '' }));
  const name = make('th', { scope: 'row' }, button, make('span', { class: 'self' }, 'this node'), make('small', { class: 'differs' }));
  return make('tr', { 'data-node': member.name }, name, ...cells);
}

function fill(made, member, share, own, pressed) {
  const [name, , zone, part, live, idle, streams, children, requests, lease, listen, admin, version] = made.cells;
  name.firstChild.setAttribute('aria-pressed', String(pressed));
  name.querySelector('.self').hidden = !member.self;
  say(name.querySelector('.differs'), member.differs?.length > 0 ? `${list(member.differs)} differ` : '');
  figure(zone, 'zone', member.zone);
  figure(part, 'share', share, share === undefined ? '' : percent(share));
  const figures = [
    [live, 'sessions', own?.sessions?.live], [idle, 'idle', own?.sessions?.idle], [streams, 'streams', own?.streams],
    [children, 'children', own?.children], [requests, 'requests', own?.requests],
  ];
  for (const [cell, what, value] of figures) figure(cell, what, value, count(value ?? 0));
  figure(lease, 'leased', own?.leased, own?.leased ? 'held' : 'not held');
  lease.className = own?.leased === false ? 'warn' : '';
  figure(listen, 'listen', member.listen);
  if (admin.dataset.value !== member.admin) {
    figure(admin, 'admin', member.admin);
    if (member.dashboard && !member.self) admin.replaceChildren(make('a', { href: member.dashboard }, member.admin));
  }
  figure(version, 'version', member.version);
}

function fillPhase(cell, member, isSilent) {
  const unanswered = member.self ? 'silent' : 'unknown';
  const shown = isSilent ? unanswered : shownPhase(member);
  cell.className = `phase ${shown}`;
  figure(cell, 'phase', member.phase, `${SIGNS[shown] ?? '?'} ${shown}`);
}
