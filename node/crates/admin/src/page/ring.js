// Draws the ring. From the outside: each node's arcs in their places, each node's share as one named segment, and
// lines for the forwarded requests. A marker shows the position of a looked-up session or key.
// In a large cluster the two rings change places, so that the names can stand around the shares like spokes.

import { draw } from './build.js';
import { arc, backward, chord, line, pin, point, SIZE } from './circle.js';
import { colour, pattern, patterns } from './colours.js';
import { isDown, isLarge } from './members.js';
import { compareNames, list, percent, shortNames } from './words.js';

const ARCS = 166;
const SHARES = 136;
const CHORDS = 120;
/** The gap between two segments. */
const GAP = 0.004;
/** Width of a character of a node's name, a little more than the font takes. */
const CHARACTER = 8.2;
const CHORD_WIDTH = 9;
/** 64 nodes have 4,032 pairs, whose lines would fill the circle. */
const LARGE_CHORDS_MAX = 24;
const SPOKES = 185;
const SPOKE_CHARACTERS_MAX = 9;
/** The part of the circle that a name needs: 11 units of 1,162, so that about 100 fit. */
const SPOKE_ROOM = 0.0094;

/** The data of the picture; its parts arrive at different times. */
const shown = { members: [], ring: null, traffic: null, found: null, picked: null };
let root = null;

/** Takes in what has changed and draws the ring again. */
export function drawRing(into, changes) {
  Object.assign(shown, changes);
  if (!shown.ring) return;
  if (!root) {
    root = draw('svg', { viewBox: `0 0 ${SIZE} ${SIZE}`, role: 'img', 'aria-labelledby': 'ring-name ring-words' });
    root.append(draw('title', { id: 'ring-name' }), draw('desc', { id: 'ring-words' }), patterns(), draw('g'));
    into.append(root);
  }
  const [title, desc] = root.children;
  title.textContent = 'The ring of this cluster';
  desc.textContent = inWords();
  const labels = spokeLabels();
  const margin = Math.max(0, ...[...labels.values()].map((text) => SPOKES + (text.length + 1) * CHARACTER - SIZE / 2));
  root.setAttribute('viewBox', `${-margin} ${-margin} ${SIZE + 2 * margin} ${SIZE + 2 * margin}`);
  root.lastElementChild.replaceChildren(...picture(labels));
}

/** Calls `pick(name)` when a node of a large cluster is clicked. */
export function listenToRing(into, pick) {
  into.addEventListener('click', (event) => {
    const node = event.target.closest('[data-pick]');
    if (node) pick(node.dataset.pick);
  });
}

function inWords() {
  const { nodes } = shown.ring;
  if (nodes.length === 0) return 'No node is active, so the ring is empty.';
  const shares = list(nodes.map((node) => `${node.name} ${percent(node.share)}`));
  const { found } = shown;
  const lies = found?.position === undefined || found.position === null ? '' : ` What was looked up lies at ${percent(found.position)} of the circle.`;
  return `It is shared by ${nodes.length} ${nodes.length === 1 ? 'node' : 'nodes'}: ${shares}.${lies}`;
}

function picture(labels) {
  const { nodes, arcs } = shown.ring;
  if (nodes.length === 0) {
    const words = draw('text', { class: 'none', x: SIZE / 2, y: SIZE / 2 + 5, 'text-anchor': 'middle' }, 'no active node');
    return [draw('path', { class: 'empty', d: arc(0, 1, ARCS) }), words];
  }
  if (isLarge(shown.members)) return largePicture(labels);
  const places = sectors(nodes);
  return [
    ...ticks(),
    ...nodes.map((node) => territory(node.name, arcs, ARCS)),
    ...[...places].flatMap(([name, place]) => sector(name, place)),
    ...chords(places),
    ...mark(places),
  ];
}

function largePicture(labels) {
  const { nodes, arcs } = shown.ring;
  const places = sectors([...nodes].sort((one, other) => compareNames(one.name, other.name)));
  const down = new Set(shown.members.filter(isDown).map((member) => member.name));
  const positions = spokePositions(places, down);
  const segments = [...places].map(([name, { from, to }]) => draw(
    'g',
    { class: `segment ${down.has(name) ? 'bad' : colour(name)} ${quiet(name)}`, 'data-pick': name },
    draw('title', {}, name),
    draw('path', { class: 'share', d: arc(from, to, ARCS) }),
    ...(positions.has(name) ? [spoke(`${down.has(name) ? '!' : ''}${labels.get(name)}`, positions.get(name))] : []),
  ));
  const territories = nodes.map((node) => territory(node.name, arcs, SHARES));
  return [...territories, ...segments, ...chords(places, LARGE_CHORDS_MAX), ...mark(places), ...caption(places)];
}

/** Empty for a small cluster. A long name keeps the end of its host part, where names usually differ. */
function spokeLabels() {
  const names = isLarge(shown.members) ? shown.ring.nodes.map((node) => node.name) : [];
  return new Map([...shortNames(names)].map(([name, text]) => {
    const host = text.length > SPOKE_CHARACTERS_MAX ? text.replace(/\.[a-z].*/i, '') : text;
    return [name, host.length > SPOKE_CHARACTERS_MAX ? `…${host.slice(1 - SPOKE_CHARACTERS_MAX)}` : host];
  }));
}

/** Leaves out names that would overlap. The picked node has priority, then those that are down. */
function spokePositions(places, down) {
  const positions = new Map();
  for (const name of new Set([shown.picked, ...down, ...places.keys()])) {
    if (!places.has(name)) continue;
    const middle = beside(places.get(name), 0);
    const distances = [...positions.values()].map((other) => Math.abs(other - middle));
    if (distances.every((distance) => Math.min(distance, 1 - distance) >= SPOKE_ROOM)) positions.set(name, middle);
  }
  return positions;
}

/** Text that points away from the centre, upright in both halves. */
function spoke(text, position) {
  const [x, y] = point(position, SPOKES);
  const isLeft = position > 0.5;
  const transform = `translate(${x} ${y}) rotate(${position * 360 + (isLeft ? 90 : -90)})`;
  return draw('text', { class: 'spoke', transform, 'text-anchor': isLeft ? 'end' : 'start' }, text);
}

/** The picked node's full name in the centre, in lines of 24 characters, which fit inside the rings. */
function caption(places) {
  if (shown.picked === null) return [];
  const lines = shown.picked.match(/.{1,24}/gu);
  if (!places.has(shown.picked)) lines.push('is not on the ring');
  return lines.map((text, index) =>
    draw('text', { class: 'name caption', x: SIZE / 2, y: SIZE / 2, dy: `${1.2 * (index - lines.length / 2) + 1}em` }, text));
}

/** The segment of each node's share, side by side. */
function sectors(nodes) {
  let from = 0;
  return new Map(nodes.map(({ name, share }) => {
    const place = { from: from + GAP / 2, to: Math.max(from + share - GAP / 2, from + GAP / 2 + 0.0005) };
    from += share;
    return [name, place];
  }));
}

function ticks() {
  return [0, 0.25, 0.5, 0.75].map((at) => draw('path', { class: 'tick', d: line(at, ARCS + 15, ARCS + 20) }));
}

function territory(name, arcs, radius) {
  const own = arcs.filter((piece) => piece.owner === name);
  const d = own.map(({ from, to }) => arc(from, to, radius)).join('');
  return draw('path', { class: `arc ${colour(name)} ${quiet(name)}`, d, 'data-arcs-of': name });
}

function sector(name, { from, to }) {
  const way = arc(from, to, SHARES);
  const kind = `${colour(name)} ${quiet(name)}`;
  const edge = arc(from, to, SHARES - 12);
  return [
    draw('path', { class: `share ${kind}`, d: way }),
    draw('path', { class: quiet(name), d: way, fill: 'none', 'stroke-width': 24, 'stroke-opacity': 0.45, stroke: `url(#${pattern(name)})` }),
    draw('path', { class: `edge ${kind}`, d: edge }),
    ...label(name, from, to),
  ];
}

/** The name along the segment, upright in both halves, shortened to fit. */
function label(name, from, to) {
  const room = Math.floor(((to - from) * 2 * Math.PI * SHARES) / CHARACTER) - 1;
  if (room < 1) return [];
  const text = name.length <= room ? name : `${name.slice(0, Math.max(room - 1, 1))}…`;
  const middle = (from + to) / 2;
  const below = middle > 0.25 && middle < 0.75;
  const id = `along-${colour(name)}-${pattern(name)}`;
  // Centres the letters, which are about nine units high, in the band.
  const d = below ? backward(from, to, SHARES + 4.5) : arc(from, to, SHARES - 4.5);
  const way = draw('path', { id, d, fill: 'none' });
  const words = draw('textPath', { href: `#${id}`, startOffset: '50%' }, text);
  return [way, draw('text', { class: `name ${quiet(name)}`, 'text-anchor': 'middle' }, words)];
}

/** A line for each pair of nodes with forwarded requests, in the sender's colour. Its width grows with their number. */
function chords(places, limit = Infinity) {
  const pairs = (shown.traffic?.nodes ?? []).flatMap((node) =>
    (node.forwards ?? []).map((forward) => ({ from: node.name, to: forward.to, answered: forward.answered })));
  let drawn = pairs.filter(({ from, to, answered }) => answered > 0 && places.has(from) && places.has(to));
  if (drawn.length > limit) {
    const relevant = drawn.filter(({ from }) => !quiet(from));
    drawn = relevant.sort((one, other) => other.answered - one.answered).slice(0, limit);
  }
  const most = Math.max(...drawn.map(({ answered }) => answered), 1);
  return drawn.map(({ from, to, answered }) => draw('path', {
    class: `chord ${colour(from)} ${quiet(from)}`,
    // Beside the middle, so that the two directions don't overlap.
    d: chord(beside(places.get(from), -1), beside(places.get(to), 1), CHORDS),
    'stroke-width': (1 + (CHORD_WIDTH - 1) * Math.sqrt(answered / most)).toFixed(2),
  }));
}

function beside({ from, to }, side) {
  return (from + to) / 2 + side * Math.min(0.02, (to - from) / 4);
}

function mark(places) {
  const { found } = shown;
  if (found?.position === undefined || found.position === null) return [];
  const [x, y] = point(found.position, CHORDS);
  const owner = places.get(found.owner);
  const thread = owner ? [draw('path', { class: 'thread', d: chord(found.position, (owner.from + owner.to) / 2, CHORDS) })] : [];
  return [
    draw('path', { class: 'thread', d: line(found.position, CHORDS, ARCS + 13) }),
    ...thread,
    draw('circle', { class: 'mark', cx: x.toFixed(2), cy: y.toFixed(2), r: 4 }),
    draw('path', { class: 'mark', d: pin(found.position, ARCS + 14), 'data-position': found.position }),
  ];
}

function quiet(name) {
  return shown.picked === null || shown.picked === name ? '' : 'quiet';
}
