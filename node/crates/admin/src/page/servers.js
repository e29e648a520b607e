// The tables of the nodes' memory, and of the stdio servers that use the most of a resource.

import { emptyRow, figure, head, keyed, say } from './build.js';
import { linkCaller } from './filter.js';
import { callerOf, count, duration, percent, size } from './words.js';

const ROWS_MAX = 20;

const NODE_COLUMNS = [
  ['Node'], ['Used', 'number'], ['Limit', 'number'], ['Servers', 'number'], ['Server memory', 'number'],
  ['Server CPU', 'number'],
];
const SERVER_COLUMNS = [
  ['Route'], ['Caller', 'cut'], ['Node'], ['Memory', 'number'], ['CPU', 'number'], ['Disk', 'number'], ['Age', 'number'],
  ['Child', 'spare'], ['PID', 'number spare'],
];

export function serversPath(sortChoice) {
  return `/v1/servers?sort=${sortChoice.querySelector(':checked').value}&limit=${ROWS_MAX}`;
}

export function showMemory(into, { nodes }) {
  head(into.head, NODE_COLUMNS);
  keyed(into.body, nodes, (node) => node.name, () => emptyRow(NODE_COLUMNS), fillNode);
}

export function showServers(into, { servers, total }) {
  head(into.head, SERVER_COLUMNS);
  keyed(into.body, servers, (server) => `${server.node} ${server.child}`, () => emptyRow(SERVER_COLUMNS), fillServer);
  into.note.hidden = total > 0 && total === servers.length;
  const cut = `${servers.length} of ${count(total)} servers. To list more, run: ringway top --limit 1000`;
  say(into.note, total > 0 ? cut : 'No stdio server is running.');
}

function fillNode(row, node) {
  const [name, used, limit, servers, memory, cpu] = row.cells;
  figure(name, 'name', node.name);
  sizeFigure(used, node, 'memory_used_bytes');
  sizeFigure(limit, node, 'memory_limit_bytes');
  limit.title = node.memory_limit_source ?? '';
  figure(servers, 'servers', node.servers, count(node.servers));
  sizeFigure(memory, node, 'servers_memory_bytes');
  figure(cpu, 'servers_cpu_cores', node.servers_cpu_cores, percent(node.servers_cpu_cores));
}

function fillServer(row, server) {
  const [route, caller, node, memory, cpu, disk, age, child, pid] = row.cells;
  for (const [name, cell] of Object.entries({ route, node, child, pid })) figure(cell, name, server[name]);
  figure(caller, 'caller', server.shared ? '(shared)' : callerOf(server));
  if (!server.shared) linkCaller(caller, server);
  sizeFigure(memory, server, 'memory_bytes');
  figure(cpu, 'cpu_cores', server.cpu_cores, percent(server.cpu_cores));
  sizeFigure(disk, server, 'disk_bytes');
  figure(age, 'age_s', server.age_s, duration(server.age_s));
}

function sizeFigure(cell, item, name) {
  figure(cell, name, item[name], size(item[name] ?? 0));
}
