// Switches between the cluster view and the service view. The URL's fragment names the view, so links and Back work.

const VIEWS = ['cluster', 'service'];

let current = VIEWS[0];

export const currentView = () => current;

/** Calls `changed()` when another view is chosen. */
export function listenToViews(changed) {
  showView();
  window.addEventListener('hashchange', () => {
    showView();
    changed();
  });
}

export function openView(name) {
  location.hash = name;
  showView();
}

function showView() {
  const named = location.hash.slice(1) || VIEWS[0];
  // The skip link's fragment names no view.
  if (VIEWS.includes(named)) current = named;
  for (const name of VIEWS) {
    document.getElementById(`${name}-view`).hidden = name !== current;
    document.querySelector(`#views [href="#${name}"]`).setAttribute('aria-current', name === current ? 'page' : 'false');
  }
}
