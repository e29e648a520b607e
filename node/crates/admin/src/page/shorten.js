// Shortens a long list, so that the rest of the page stays in sight.

import { say } from './build.js';
import { count } from './words.js';

/** Hides the children of `parent` beyond `limit`, until `button` is pressed. */
export function shorten(parent, button, limit, noun) {
  const items = [...parent.children];
  const isExpanded = button.getAttribute('aria-expanded') === 'true';
  items.forEach((item, index) => { item.hidden = !isExpanded && index >= limit; });
  button.hidden = items.length <= limit;
  say(button, isExpanded ? `Show fewer ${noun}` : `Show all ${count(items.length)} ${noun}`);
  button.onclick = () => {
    button.setAttribute('aria-expanded', String(!isExpanded));
    shorten(parent, button, limit, noun);
  };
}
