// The recent stderr of one stdio route's servers, and the buttons that choose the route.

import { keyed, make } from './build.js';
import { moment } from './words.js';

/** The chosen route's path; null if no route has a command. */
let chosen = null;

export function stderrPath() {
  return chosen === null ? null : `/v1/stderr?route=${encodeURIComponent(chosen)}`;
}

/** Calls `changed()` when another route is chosen. */
export function showStderrRoutes(into, { routes }, changed) {
  const paths = routes.filter((route) => route.kind === 'stdio').map((route) => route.path);
  const draw = () => {
    for (const button of into.routes.children) button.setAttribute('aria-pressed', String(button.dataset.key === chosen));
  };
  const choose = (path) => {
    chosen = path;
    into.lines.replaceChildren();
    into.none.hidden = true;
    draw();
    changed();
  };
  const create = (path) => {
    const button = make('button', { type: 'button', class: 'mono' }, path);
    button.addEventListener('click', () => choose(path));
    return button;
  };
  into.card.hidden = paths.length === 0;
  keyed(into.routes, paths, (path) => path, create, () => {});
  if (!paths.includes(chosen)) choose(paths[0] ?? null);
  draw();
}

/** Follows the newest line, unless the reader has scrolled up. */
export function showStderr(into, { lines }) {
  const box = into.lines.parentElement;
  const wasAtEnd = box.scrollHeight - box.scrollTop - box.clientHeight < 2;
  const create = (line) => make('li', {}, make('span', {}, `${moment(new Date(line.at))} ${line.node} ${line.child}  `), line.text);
  keyed(into.lines, lines, (line) => JSON.stringify(line), create, () => {});
  into.none.hidden = lines.length > 0;
  if (wasAtEnd) box.scrollTop = box.scrollHeight;
}
