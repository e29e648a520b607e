// Switches between the service view and the cluster view. The URL's fragment names the view, so links and Back work.

/** The page opens on the first view. */
const VIEWS = ['service', 'cluster'];

let current = VIEWS[0];
let parameters = new URLSearchParams();

export const currentView = () => current;
export const viewParameter = (name) => parameters.get(name);

/** Calls `changed()` when the fragment changes. */
export function listenToViews(changed) {
  showView();
  // The link's fragment would replace that of the view.
  document.querySelector('.skip').addEventListener('click', (event) => {
    event.preventDefault();
    document.getElementById('main').focus();
  });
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
  const [named, query] = (location.hash.slice(1) || VIEWS[0]).split('?');
  if (VIEWS.includes(named)) [current, parameters] = [named, new URLSearchParams(query)];
  for (const name of VIEWS) {
    document.getElementById(`${name}-view`).hidden = name !== current;
    document.querySelector(`#views [href="#${name}"]`).setAttribute('aria-current', name === current ? 'page' : 'false');
  }
}
