// The table of calls: their figures by tool, caller or replica, or the latest ones.

import { figure, head, keyed, make, say } from './build.js';
import { filterLink, filterQuery, whoOf } from './filter.js';
import { count, latency, list, moment } from './words.js';

const LIMIT = 20;

const link = (key) => (row) => (row[key] === null ? '–' : filterLink(key, row[key]));
const toolOf = (row) => (row.tool === null ? row.method : filterLink('tool', row.tool));

// Each column has a title, a class, and either a function that makes its fixed content, or the key of a figure.
const ROUTE = ['Route', 'mono', link('route')];
const TOOL = ['Tool', 'mono', toolOf];
const CALLER = ['Caller', 'cut', whoOf];
const REPLICA = ['Replica', 'mono', link('replica')];
const FIGURES = [
  ['Calls', 'number', 'calls', count], ['Errors', 'number', 'errors', count],
  ['Median', 'number', 'p50_ms', latency], ['p99', 'number', 'p99_ms', latency],
];
const COLUMNS = {
  tool: [TOOL, ROUTE, ...FIGURES],
  caller: [CALLER, ...FIGURES],
  replica: [REPLICA, ROUTE, ...FIGURES],
  '': [
    ['Time', '', 'at', (at) => moment(new Date(at))], CALLER, TOOL, ROUTE, ['Took', 'number', 'ms', latency],
    ['Outcome', '', 'outcome', String], REPLICA,
  ],
};

const groupingOf = (into) => into.choice.querySelector(':checked').value;

export function callsPath(into) {
  const query = filterQuery();
  query.set('limit', LIMIT);
  if (groupingOf(into)) query.set('by', groupingOf(into));
  return `/v1/calls?${query}`;
}

/** `answer` is null until the node has answered for the chosen filter and grouping. */
export function showCalls(into, answer) {
  const columns = COLUMNS[groupingOf(into)];
  if (!answer) into.head.replaceChildren();
  head(into.head, columns);
  const rows = answer?.groups ?? answer?.calls ?? [];
  const key = ({ at, node, route, tool, method, caller, caller_name: name, client, replica }) => (
    JSON.stringify([at, node, route, tool, method, caller, name, client, replica]));
  keyed(into.body, rows, key, (row) => create(columns, row), (made, row) => fill(columns, made, row));
  into.body.closest('.wide').hidden = rows.length === 0;
  say(into.note, answer ? describe(answer, rows.length) : 'asking…');
}

function create(columns, row) {
  return make('tr', {}, ...columns.map(([, kind, content], index) => {
    const children = typeof content === 'function' ? [content(row)] : [];
    return index === 0 ? make('th', { scope: 'row', class: kind }, ...children) : make('td', { class: kind }, ...children);
  }));
}

function fill(columns, made, row) {
  columns.forEach(([, , key, format], index) => {
    if (typeof key === 'function') return;
    figure(made.cells[index], key, row[key], format(row[key]));
    made.cells[index].classList.toggle('bad', (key === 'errors' && row.errors > 0) || (key === 'outcome' && row.failed));
  });
}

function describe({ groups, since, started_later: startedLater, more, capped }, shown) {
  if (!groups) return shown === 0 ? 'none recorded' : `newest first${more ? '; earlier ones are not shown' : ''}`;
  const pending = groups.reduce((sum, group) => sum + group.pending, 0);
  return [
    `${shown === 0 ? 'none ' : ''}since ${moment(new Date(since))}`,
    startedLater.length > 0 && `at ${list(startedLater)} since the node's start`,
    pending > 0 && `${count(pending)} without a result yet, counted with the time so far`,
    more && `only the first ${shown}`,
    capped.length > 0 && `too low, since ${list(capped)} had no room for all kinds of calls`,
  ].filter(Boolean).join('; ');
}
