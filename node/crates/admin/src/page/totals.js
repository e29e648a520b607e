// The cluster's totals, and the line on its zones.

import { keyed, make, say } from './build.js';
import { shownPhase } from './members.js';
import { count } from './words.js';

export function showZones(line, loss) {
  line.hidden = !loss;
  say(line, loss ? `Zones: ${[loss.why, loss.remedy].filter(Boolean).join('; ')}.` : '');
}

export function showTotals(totals, members, traffic) {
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
