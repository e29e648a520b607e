// The users that have sessions, and what the cluster has of the chosen one.

import { keyed, make, say } from './build.js';
import { forThisNode, shellWord } from './commands.js';
import { callerLink, chosenCaller } from './filter.js';
import { callerOf, count, duration, list, plural, size } from './words.js';

const USERS_SHOWN = 6;
const SUGGESTIONS_MAX = 1_000;

export const usersPath = () => (chosenCaller() ? null : '/v1/users');
export const userPath = () => chosenCaller() && `/v1/users/${encodeURIComponent(chosenCaller())}`;

export function showUsers(into, { users, more, anonymous_sessions: anonymous }) {
  say(into.total, `${more ? 'At least ' : ''}${plural(users.length, 'user')}`);
  const shown = users.slice(0, USERS_SHOWN).sort((one, other) => callerOf(one).localeCompare(callerOf(other)));
  const create = (user) => make('li', {}, callerLink(user), make('small'));
  keyed(into.body, shown, (user) => `${user.caller} ${user.caller_name}`, create, (item, user) => {
    say(item.lastChild, plural(user.sessions, 'session') + (user.idle_s < 60 ? '' : `, idle ${duration(user.idle_s)}`));
  });
  say(into.note, [
    users.length > shown.length && `and ${count(users.length - shown.length)} less recently active`,
    anonymous > 0 && `${plural(anonymous, 'session')} without a caller`,
  ].filter(Boolean).join('; '));
  const names = new Set(users.slice(0, SUGGESTIONS_MAX).map((user) => user.caller_name ?? user.caller).sort());
  keyed(into.suggestions, names, String, (value) => make('option', { value }), () => {});
}

export function showUser(into, user) {
  say(into.title, callerOf(user));
  say(into.note, user.absent.length > 0 ? `Incomplete: no answer from ${list(user.absent)}.` : '');
  const keys = user.keys.length > 0 ? `API key, valid at ${distinct(user.keys, 'node')}` : 'no valid API key';
  // This list includes the members of merged sessions, so its length would mislead.
  const sessions = user.sessions.length > 0 ? `at ${distinct(user.sessions, 'route') || 'removed routes'}` : 'none';
  const facts = [
    ['Access', user.blocked ? 'blocked by an operator' : user.admitted_by ?? keys], ['Sessions', sessions], ['Servers', describe(user.servers)],
    ['Homes', describe(user.homes)], ['States', describe(user.states)],
    [user.blocked ? 'To unblock' : 'To block', forThisNode(`ringway ${user.blocked ? 'unblock' : 'block'} ${shellWord(user.caller_name ?? user.caller)}`)],
  ];
  const create = ([title]) => make('div', {}, make('dt', {}, title), make('dd'));
  keyed(into.body, facts, ([title]) => title, create, (fact, [, text]) => say(fact.lastChild, text));
}

/** Says why there is no user to show, as for an unknown or ambiguous name. */
export function showNoUser(into, why) {
  say(into.title, chosenCaller() ?? '');
  say(into.note, why);
  into.body.replaceChildren();
}

function describe(items) {
  if (items.length === 0) return 'none';
  const routes = distinct(items, 'route');
  const bytes = items.reduce((sum, item) => sum + (item.bytes ?? 0), 0);
  return `${count(items.length)}${routes ? ` at ${routes}` : ''}${bytes > 0 ? `, ${size(bytes)}` : ''}`;
}

function distinct(items, key) {
  return list([...new Set(items.map((item) => item[key]).filter(Boolean))].sort());
}
