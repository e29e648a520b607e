// The banner, which shows the answer of /v1/status. The nodes decide what is a problem.

import { keyed, make, say } from './build.js';
import { forThisNode } from './commands.js';
import { callerLink } from './filter.js';
import { headline } from './headline.js';
import { shorten } from './shorten.js';
import { list } from './words.js';

const PROBLEMS_SHOWN = 3;
const CALLERS_SHOWN = 4;

/** `status` is null if the node has not answered. */
export function showStatus(into, status) {
  into.banner.dataset.health = status?.health ?? 'unknown';
  const lead = headline(status);
  say(into.headline, lead);
  // Without a problem, the summary's first sentence would repeat the headline.
  say(into.summary, status?.summary.replace(`${lead}. `, '') ?? 'This node does not report its status. Trying again.');
  const key = ({ kind, subject, failures }) => JSON.stringify([kind, subject, failures?.reason]);
  keyed(into.problems, status?.problems ?? [], key, entry, fill);
  shorten(into.problems, into.more, PROBLEMS_SHOWN, 'problems');
}

function entry() {
  const part = (tag, name) => make(tag, { class: name });
  const title = make('p', {}, part('span', 'severity'), ' ', part('strong', 'kind'));
  const place = make('p', {}, part('span', 'subject'), ' ', part('span', 'nodes'));
  const remedy = make('p', { class: 'soft' }, make('strong', {}, 'Remedy: '), part('span', 'remedy'));
  return make('li', {}, make('div', {}, title, place, part('p', 'callers')), make('div', {}, part('p', 'cause'), remedy));
}

function fill(item, problem) {
  const part = (name) => item.querySelector(`.${name}`);
  item.dataset.health = problem.severity;
  // A cause may quote a user or a server, whose words must not look like a command to run.
  for (const name of ['severity', 'kind', 'subject', 'cause']) say(part(name), problem[name] ?? '');
  say(part('nodes'), problem.nodes.length > 0 ? `at ${list(problem.nodes)}` : '');
  sayWithCommands(part('remedy'), problem.remedy);
  const callers = problem.failures?.callers ?? [];
  keyed(part('callers'), callers.length > CALLERS_SHOWN ? [] : callers, String, (name) => callerLink({ caller_name: name }), () => {});
}

/** Sets the text between backticks as code. */
function sayWithCommands(element, text) {
  const pieces = text.split(/`([^`]+)`/).map((piece, index) => (index % 2 === 0 ? piece : forThisNode(piece)));
  if (element.dataset.text === pieces.join('`')) return;
  element.dataset.text = pieces.join('`');
  element.replaceChildren(...pieces.map((piece, index) => make(index % 2 === 0 ? 'span' : 'code', {}, piece)));
}
