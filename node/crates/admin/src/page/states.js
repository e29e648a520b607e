// The table of saved states, with the nodes that hold a current copy.

import { emptyRow, figure, head, keyed, say } from './build.js';
import { linkCaller } from './filter.js';
import { callerOf, count, duration, size } from './words.js';

const ROWS_MAX = 200;

const COLUMNS = [
  ['State'], ['Route'], ['Caller', 'cut'], ['Session', 'spare'], ['Size', 'number'], ['Saved', 'number'], ['Owner'],
  ['Copies'], ['Problem', 'wrapped'],
];

export function showStates(into, { states }) {
  head(into.head, COLUMNS);
  const safety = (state) => (state.problem || state.orphaned ? -1 : state.copies.length);
  const shown = [...states].sort((one, other) => safety(one) - safety(other)).slice(0, ROWS_MAX);
  keyed(into.body, shown, (state) => state.id, () => emptyRow(COLUMNS), fill);
  into.note.hidden = states.length > 0 && states.length <= ROWS_MAX;
  const cut = `${ROWS_MAX} of ${count(states.length)} states, those with problems or the fewest copies first. To list all, run: ringway state`;
  say(into.note, states.length > 0 ? cut : 'No saved states.');
}

function fill(row, state) {
  const [id, route, caller, session, bytes, saved, owner, copies, problem] = row.cells;
  figure(id, 'id', state.id);
  figure(route, 'route', state.route);
  figure(caller, 'caller', callerOf(state));
  linkCaller(caller, state);
  figure(session, 'session', state.session);
  for (const cell of [route, session]) cell.classList.add('mono');
  figure(bytes, 'bytes', state.bytes, size(state.bytes ?? 0));
  figure(saved, 'saved_s_ago', state.saved_s_ago, `${duration(state.saved_s_ago ?? 0)} ago`);
  figure(owner, 'owner', state.owner);
  figure(copies, 'copies', state.copies.length, state.copies.join(', ') || 'none');
  copies.classList.toggle('warn', state.copies.length < 2);
  figure(problem, 'problem', state.problem ?? (state.unsaved_s > 0 ? `unsaved changes for ${duration(state.unsaved_s)}` : state.orphaned));
  problem.classList.toggle('bad', Boolean(state.problem));
}
