// The filter by caller, route, tool and replica. It is part of the URL's fragment, so links and Back work.

import { make } from './build.js';
import { openView, viewParameter } from './views.js';
import { callerOf } from './words.js';

/** The same words name the admin API's parameters, the fields of its rows, and the form's inputs. */
const KEYS = ['caller', 'route', 'tool', 'replica'];

/** The name or hash to which the service view is narrowed, or null. */
export const chosenCaller = () => viewParameter('caller') || null;

const queryOf = (valueOf) => new URLSearchParams(KEYS.map((key) => [key, valueOf(key)]).filter(([, value]) => value));

export const filterQuery = () => queryOf(viewParameter);

const fragment = (query) => (query.size > 0 ? `service?${query}` : 'service');

/** A link that narrows the view to one value. */
export function filterLink(key, value, text = value) {
  return make('a', { class: `filter ${key}`, href: `#${fragment(new URLSearchParams({ [key]: value }))}`, title: text }, text);
}

/** Links by hash if there is one, because several callers may have the same name. */
export const callerLink = (row) => filterLink('caller', row.caller ?? row.caller_name, callerOf(row));

/** Who has made a call: the caller, or else the client's address. */
export const whoOf = (row) => (row.caller ? callerLink(row) : make('span', { class: 'soft' }, row.client ?? 'no caller'));

/** Turns the name in a table's cell into a link. */
export function linkCaller(cell, row) {
  if (row.caller && !cell.firstElementChild) cell.replaceChildren(callerLink(row));
}

export function listenToFilter(form) {
  form.addEventListener('submit', (event) => {
    event.preventDefault();
    openView(fragment(queryOf((key) => form.elements[key].value.trim())));
  });
  form.elements.clear.addEventListener('click', () => openView('service'));
}

export function showFilter(form) {
  for (const key of KEYS) form.elements[key].value = viewParameter(key) ?? '';
  form.elements.clear.hidden = filterQuery().size === 0;
}

/** Replaces a hash in the field with the user's name. */
export function nameFilter(form, user) {
  const field = form.elements.caller;
  if (field.value === user.caller && user.caller_name) field.value = user.caller_name;
}
