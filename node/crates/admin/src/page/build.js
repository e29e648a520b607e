// Builds and updates elements. Text that clients choose (names, ids, keys) only becomes text nodes and attributes:
// nothing is parsed as HTML.

const SVG = 'http://www.w3.org/2000/svg';

export function make(tag, attributes = {}, ...children) {
  return dress(document.createElement(tag), attributes, children);
}

export function draw(tag, attributes = {}, ...children) {
  return dress(document.createElementNS(SVG, tag), attributes, children);
}

/** Replaces the characters with which a name could reorder its own or neighbouring text. */
function withoutBidiControls(child) {
  return typeof child === 'string' ? child.replace(/[\u202a-\u202e\u2066-\u2069]/g, '\ufffd') : child;
}

/** Writes text only if it has changed, so that a selection stays and screen readers don't repeat it. */
export function say(element, text) {
  const shown = withoutBidiControls(text);
  if (element.textContent !== shown) element.textContent = shown;
}

/**
 * Shows a figure of the admin JSON: `text` for people, and the unchanged `value` in `data-value` for tests.
 * An unknown figure is a dash without `data-value`.
 */
export function figure(element, name, value, text) {
  element.dataset.figure = name;
  if (value === undefined || value === null) {
    delete element.dataset.value;
    say(element, '–');
  } else {
    element.dataset.value = String(value);
    say(element, text ?? String(value));
  }
}

/** Gives `parent` one child per item, in order. A child whose key is still there is kept and filled again. */
export function keyed(parent, items, keyOf, create, fill) {
  const before = new Map(Array.from(parent.children, (child) => [child.dataset.key, child]));
  const used = new Set();
  const focused = document.activeElement;
  let place = parent.firstElementChild;
  for (const item of items) {
    const key = keyOf(item);
    let child = before.get(key);
    // Two items with the same key get two rows.
    if (!child || used.has(child)) {
      child = create(item);
      child.dataset.key = key;
    }
    used.add(child);
    fill(child, item);
    if (child === place) {
      place = place.nextElementSibling;
    } else {
      parent.insertBefore(child, place);
    }
  }
  for (const child of Array.from(parent.children)) {
    if (!used.has(child)) child.remove();
  }
  // Moving an element takes its focus.
  if (focused !== document.activeElement && parent.contains(focused)) focused.focus({ preventScroll: true });
}

/** Fills a table's head, once. `columns` holds pairs of a title and the column's class. */
export function head(element, columns) {
  if (element.firstChild) return;
  const cells = columns.map(([title, kind]) => make('th', { scope: 'col', class: kind ?? '' }, title));
  element.append(make('tr', {}, ...cells));
}

/** Makes an empty row for `columns`, whose first cell is the row's heading. */
export function emptyRow(columns) {
  const cells = columns.slice(1).map(([, kind]) => make('td', { class: kind ?? '' }));
  return make('tr', {}, make('th', { scope: 'row', class: 'mono' }), ...cells);
}

function dress(element, attributes, children) {
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...children.map(withoutBidiControls));
  return element;
}
