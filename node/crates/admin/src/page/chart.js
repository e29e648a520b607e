// Small charts with one slot for each minute. Each has its own scale, which starts at zero.

import { draw } from './build.js';
import { count, latency, time } from './words.js';

const HEIGHT = 32;
// A single error must not look like an outage.
const COUNT_SCALE_MIN = 5;

/** Draws the counts named by `keys`, side by side where a minute has several. */
export function barChart(minutes, keys) {
  const scale = Math.max(COUNT_SCALE_MIN, peak(minutes, keys));
  const bars = minutes.flatMap((minute, slot) => {
    const shown = keys.filter((key) => minute[key] > 0);
    const width = 0.8 / shown.length;
    const rects = shown.map((key, place) => {
      const height = Math.max(2, (HEIGHT * minute[key]) / scale);
      return draw('rect', { class: key, x: slot + 0.1 + place * width, y: HEIGHT - height, width, height });
    });
    return slot === minutes.length - 1 ? [draw('g', { class: 'running' }, ...rects)] : rects;
  });
  return chart(minutes, keys, bars, (key, value) => `${count(value)} ${key}`);
}

/** Draws the durations named by `keys`. A minute without calls is a gap, and a minute between gaps is a dash. */
export function lineChart(minutes, keys) {
  const scale = peak(minutes, keys) || 1;
  const lines = keys.map((key) => {
    const steps = minutes.map((minute, slot) => {
      if (minute[key] === null) return '';
      const y = (HEIGHT - 2 - ((HEIGHT - 4) * minute[key]) / scale).toFixed(1);
      const isGap = (other) => (minutes[other]?.[key] ?? null) === null;
      return `${isGap(slot - 1) ? `M${slot + 0.1} ${y}` : ''}L${slot + 0.5} ${y}${isGap(slot + 1) ? 'h0.4' : ''}`;
    });
    return draw('path', { class: key, d: steps.join('') });
  });
  return chart(minutes, keys, lines, (key, value) => `${key.replace('_ms', '')} ${value ? latency(value) : 'none'}`);
}

function peak(minutes, keys) {
  return Math.max(0, ...minutes.flatMap((minute) => keys.map((key) => minute[key] ?? 0)));
}

/** Adds the peaks for screen readers, and a tooltip for each minute. */
function chart(minutes, keys, marks, describe) {
  const label = `Highest in one minute: ${keys.map((key) => describe(key, peak(minutes, [key]))).join(', ')}`;
  const slots = minutes.flatMap((minute, slot) => {
    if (!keys.some((key) => minute[key])) return [];
    const tip = `${time(new Date(minute.at)).slice(0, 5)}: ${keys.map((key) => describe(key, minute[key])).join(', ')}`;
    return [draw('rect', { class: 'slot', x: slot, width: 1, height: HEIGHT }, draw('title', {}, tip))];
  });
  const box = { viewBox: `0 0 ${minutes.length} ${HEIGHT}`, preserveAspectRatio: 'none' };
  return draw('svg', { class: 'chart', role: 'img', 'aria-label': label, ...box }, ...marks, ...slots);
}
