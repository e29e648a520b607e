// The filter by caller. It is part of the URL's fragment, so links and Back work.

import { make } from './build.js';
import { openView, viewParameter } from './views.js';
import { callerOf } from './words.js';

/** The name or hash to which the service view is narrowed, or null. */
export const chosenCaller = () => viewParameter('caller') || null;

const fragment = (caller) => (caller ? `service?${new URLSearchParams({ caller })}` : 'service');

/** Links by hash if there is one, because several callers may have the same name. */
export function callerLink(row) {
  return make('a', { class: 'caller', href: `#${fragment(row.caller ?? row.caller_name)}`, title: callerOf(row) }, callerOf(row));
}

/** Turns the name in a table's cell into a link. */
export function linkCaller(cell, row) {
  if (row.caller && !cell.firstElementChild) cell.replaceChildren(callerLink(row));
}

export function listenToFilter(form) {
  const { caller, clear } = form.elements;
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    openView(fragment(caller.value.trim()));
  });
  clear.addEventListener('click', () => openView(fragment(null)));
}

export function showFilter(form) {
  form.elements.caller.value = chosenCaller() ?? '';
  form.elements.clear.hidden = chosenCaller() === null;
}

/** Replaces a hash in the field with the user's name. */
export function nameFilter(form, user) {
  const field = form.elements.caller;
  if (field.value === user.caller && user.caller_name) field.value = user.caller_name;
}
