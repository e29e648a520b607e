// Each route's calls, errors and latency: the figures of the last minute, and charts of up to an hour.

import { keyed, make, say } from './build.js';
import { barChart, lineChart } from './chart.js';
import { chosenCaller } from './filter.js';
import { shorten } from './shorten.js';
import { count, latency } from './words.js';

const ROUTES_SHOWN = 8;
const MINUTES_MIN = 10;

/** The answer from which each row's charts were drawn. */
const drawnFrom = new WeakMap();

export function showActivity(into, { routes: answer, status, user, failures }) {
  if (!answer) return;
  const minutes = span(answer.routes);
  // The problems come worst first, so the worst of a route's problems is set last.
  const severities = new Map((status?.problems ?? []).map(({ subject, severity }) => [subject, severity]).reverse());
  const urgency = ({ path, last_minute: recent }) => (severities.has(path) ? 2 : Math.sign(recent.errors + recent.refused));
  const calls = (route) => route.history.reduce((sum, minute) => sum + minute.calls, 0);
  const routes = chosenCaller() ? usedRoutes(answer.routes, user, failures) : [...answer.routes];
  routes.sort((one, other) => urgency(other) - urgency(one) || calls(other) - calls(one));
  keyed(into.body, routes, (route) => route.path, emptyRow, (row, route) => {
    row.dataset.health = severities.get(route.path) ?? '';
    say(row.querySelector('.severity'), row.dataset.health);
    if (drawnFrom.get(row) !== route) fill(row, route, route.history.slice(-minutes));
    drawnFrom.set(row, route);
  });
  shorten(into.body, into.more, ROUTES_SHOWN, 'routes');
  into.body.parentElement.hidden = routes.length === 0;
  const period = `the last minute, with charts of the last ${minutes} minutes`;
  const scope = chosenCaller() ? 'that this caller uses; all callers\' calls in ' : '';
  const empty = failures ? 'none' : 'asking…';
  say(into.note, routes.length > 0 ? scope + period : empty);
}

/** All charts begin with the first request to any route, so that a new cluster's charts are not mostly empty. */
function span(routes) {
  return Math.max(MINUTES_MIN, ...routes.map(({ history }) => {
    const first = history.findIndex((minute) => minute.calls + minute.refused > 0);
    return first < 0 ? 0 : history.length - first;
  }));
}

function usedRoutes(routes, user, failures) {
  const uses = [user?.sessions, user?.servers, user?.states, failures?.failures].flatMap((items) => items ?? []);
  const paths = new Set(uses.flatMap(({ route, via }) => [route, via]));
  return routes.filter((route) => paths.has(route.path));
}

function emptyRow({ path }) {
  const name = make('th', { scope: 'row' }, make('div', {}, path), make('small'), ' ', make('span', { class: 'severity' }));
  return make('tr', {}, name, make('td'), make('td'), make('td'));
}

function fill(row, route, minutes) {
  const { calls, errors, refused, p50_ms: median, p99_ms: slowest } = route.last_minute;
  // A call that Ringway fails counts as both, so refusals are news only if they outnumber the errors.
  const refusals = refused > errors ? `${count(refused)} refused` : '';
  const measures = [
    [count(calls), calls > 0 ? '' : 'soft', '', barChart(minutes, ['calls'])],
    [count(errors), errors > 0 ? 'bad' : 'soft', refusals, barChart(minutes, ['refused', 'errors'])],
    [median === null ? '–' : latency(median), median === null ? 'soft' : '', slowest === null ? '' : `p99 ${latency(slowest)}`, lineChart(minutes, ['p50_ms', 'p99_ms'])],
  ];
  say(row.querySelector('th small'), route.kind);
  measures.forEach(([value, tone, detail, chart], index) => {
    const figures = make('div', {}, make('strong', { class: tone }, value), make('small', {}, detail));
    row.cells[index + 1].replaceChildren(make('div', { class: 'measure' }, chart, figures));
  });
}
