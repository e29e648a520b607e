// One sentence on the cluster's health, one on its servers if something is wrong with them, one on its zones if it has
// any, and the totals.

import { keyed, make, say } from './build.js';
import { shownPhase } from './members.js';
import { troubleOfServers } from './upstreams.js';
import { count, list, plural } from './words.js';

export function showHealth(into, { members, traffic, upstreams }) {
  if (!members) return;
  const [words, kind] = sentence(members.members, traffic, members.waits_for ?? []);
  const [servers, kindOfServers] = troubleOfServers(upstreams) ?? ['', 'good'];
  const differences = members.differences ?? [];
  const differing = differences.length > 0 ? `Nodes differ in their ${list(differences.map(({ part }) => part))}. ` : '';
  say(into.health, servers + differing + words + upgrade(members.members));
  into.health.className = ['bad', 'warn'].find((one) => one === kind || one === kindOfServers) ?? (differing ? 'warn' : 'good');
  showDifferences(into.differences, differences);
  showZones(into.zones, members.zone_loss);
  showTotals(into.totals, members.members, traffic);
}

function showDifferences(lines, differences) {
  lines.hidden = differences.length === 0;
  say(lines, differences.map(({ why, remedy }) => `The ${why}: ${remedy}.`).join('\n'));
}

function showZones(line, loss) {
  line.hidden = !loss;
  line.className = loss?.survivable ? 'good' : 'warn';
  say(line, loss ? `Zones: ${[loss.why, loss.remedy].filter(Boolean).join('; ')}.` : '');
}

/** The worst problem first; at the end whether a node may be restarted now. */
function sentence(members, traffic, waitsFor) {
  const named = (phase) => members.filter((member) => shownPhase(member) === phase).map((member) => member.name);
  const [joining, draining, silent, left, dead] = ['joining', 'draining', 'silent', 'left', 'dead'].map(named);
  // Older versions don't announce that they are parked, but report their lease when asked.
  const lacksLease = (name) => traffic?.nodes.some((node) => node.name === name && node.phase === 'active' && node.leased === false);
  const parked = [...named('parked'), ...named('active').filter(lacksLease)];
  const active = named('active').filter((name) => !parked.includes(name));
  const mute = (traffic?.unreachable ?? []).filter((name) => ![...silent, ...left, ...dead].includes(name));
  const are = (names) => (names.length === 1 ? 'is' : 'are');
  const troubles = [
    dead.length > 0 && `${list(dead)} ${are(dead)} dead`,
    silent.length > 0 && `${list(silent)} ${are(silent)} silent: hung or cut off`,
    parked.length > 0 && `${list(parked)} ${are(parked)} parked: no lease, no sessions served`,
    waitsFor.length > 0 && `this node waits for ${list(waitsFor)} (if gone for good, run: ringway forget NAME)`,
    mute.length > 0 && `${list(mute)} ${mute.length === 1 ? 'does' : 'do'} not answer this node`,
    draining.length > 0 && `${list(draining)} ${are(draining)} draining`,
    left.length > 0 && `${list(left)} ${left.length === 1 ? 'has' : 'have'} left`,
    joining.length > 0 && `${list(joining)} ${are(joining)} joining`,
  ].filter(Boolean);
  if (troubles.length > 0) {
    const bad = dead.length + silent.length + parked.length + waitsFor.length + mute.length > 0;
    const rest = `${active.length} of ${plural(members.length, 'node')} ${active.length === 1 ? 'is' : 'are'} active`;
    return [`${troubles.join('; ')}. ${rest}: don't restart another one now.`, bad ? 'bad' : 'warn'];
  }
  if (active.length === 1) return [`${active[0]} is the only node: a restart interrupts the service.`, 'warn'];
  return [`All ${active.length} nodes are active. Any one of them may be drained and restarted.`, 'good'];
}

/** Names the versions if nodes run different ones. */
function upgrade(members) {
  const versions = new Set(members.filter((member) => member.phase !== 'dead').map((member) => member.version));
  return versions.size > 1 ? ` An upgrade is in progress: versions ${list([...versions].sort())}.` : '';
}

function showTotals(totals, members, traffic) {
  const nodes = traffic?.nodes ?? [];
  const sum = (value) => (traffic ? nodes.reduce((all, node) => all + (value(node) ?? 0), 0) : undefined);
  const rows = [
    ['active', 'nodes active', members.filter((member) => shownPhase(member) === 'active').length, ` of ${members.length}`],
    ['sessions', 'live sessions', sum((node) => node.sessions?.live)],
    ['idle', 'idle sessions', sum((node) => node.sessions?.idle)],
    ['streams', 'open streams', sum((node) => node.streams)],
    ['children', 'child processes', sum((node) => node.children)],
    ['requests', 'requests answered', sum((node) => node.requests)],
  ];
  keyed(totals, rows, ([name]) => name, total, (made, [, , value, rest]) => {
    const number = made.lastChild;
    if (value === undefined) {
      delete number.dataset.value;
    } else {
      number.dataset.value = String(value);
    }
    say(number.firstChild, value === undefined ? '–' : count(value));
    say(number.lastChild, rest ?? '');
  });
}

function total([name, title]) {
  return make('div', {}, make('dt', {}, title), make('dd', { 'data-total': name }, make('span'), make('small')));
}
