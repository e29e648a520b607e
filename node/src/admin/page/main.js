// The dashboard: which resources it polls, and what each answer changes on the page.
//
// `last` always holds exactly the answers that the page shows; tests compare the two by `window.ringway.last`.

import { hasToken, keepToken } from './ask.js';
import { say } from './build.js';
import { colour } from './colours.js';
import { showEvent } from './events.js';
import { showForwards } from './forwards.js';
import { showHealth } from './health.js';
import { listenToLookups, lookupPath, showFound, showRefusal } from './lookup.js';
import { showMembers } from './members.js';
import { drawRing } from './ring.js';
import { showRoutes } from './routes.js';
import { serversPath, showMemory, showServers } from './servers.js';
import { sessionsPath, showSessions, turnPages } from './sessions.js';
import { Source } from './source.js';
import { showStates } from './states.js';
import { showStderr, showStderrRoutes, stderrPath } from './stderr.js';
import { Stream } from './stream.js';
import { showUpstreams } from './upstreams.js';
import { currentView, listenToViews, openView } from './views.js';
import { time } from './words.js';

const at = (id) => document.getElementById(id);
const last = { members: null, ring: null, traffic: null, upstreams: null, sessions: null, lookup: null, routes: null, servers: null, states: null, stderr: null };
window.ringway = { last };

/** The node that is highlighted on the ring, or null. */
let picked = null;
/** Since when the node has not answered, or null. */
let silentSince = null;
/** The same for each resource. */
const staleSince = {};

// Listing the states makes every node report all its copies.
const STATES_PAUSE_MS = 8_000;

const sources = {
  members: new Source({ path: () => '/v1/members', show: showAll('members'), told: toldOfNode }),
  // The ring only changes with the view.
  ring: new Source({
    path: () => (last.ring && last.ring.view === last.members?.view ? null : '/v1/ring?arcs=1'),
    show: showAll('ring'),
    told: toldOf('ring'),
  }),
  traffic: new Source({ path: () => '/v1/traffic', show: showAll('traffic'), told: toldOf('traffic') }),
  upstreams: new Source({ path: () => '/v1/upstreams', show: showAll('upstreams'), told: toldOf('upstreams') }),
  sessions: serviceSource('sessions', sessionsPath),
  routes: serviceSource('routes', () => '/v1/routes'),
  servers: serviceSource('servers', () => serversPath(at('servers-sort'))),
  states: serviceSource('states', () => '/v1/state', STATES_PAUSE_MS),
  stderr: serviceSource('stderr', stderrPath),
  lookup: new Source({ path: lookupPath, show: showAll('lookup'), told: toldOfLookup }),
};

const events = new Stream({ path: '/v1/events', heard, told: toldOfEvents });

/** A resource that is polled only while the service view is open. */
function serviceSource(name, path, pauseMs) {
  return new Source({ path: () => (currentView() === 'service' ? path() : null), show: showAll(name), told: toldOf(name), pauseMs });
}

function showAll(name) {
  return (json) => {
    last[name] = json;
    const members = { head: at('members-head'), body: at('members') };
    const health = { health: at('health'), differences: at('differences'), zones: at('zones'), totals: at('totals') };
    switch (name) {
      case 'members':
        json.members.forEach((member) => colour(member.name));
        say(at('seen-by'), json.members.find((member) => member.self)?.name ?? 'this node');
        say(at('view'), json.view);
        say(at('wire'), String(json.wire));
        document.title = `Ringway: ${at('seen-by').textContent}`;
        if (json.view !== last.ring?.view) sources.ring.now();
        showHealth(health, last);
        showMembers(members, last, picked, pick);
        break;
      case 'ring':
        showMembers(members, last, picked, pick);
        drawRing(at('ring'), { ring: json });
        break;
      case 'traffic':
        showHealth(health, last);
        showMembers(members, last, picked, pick);
        showForwards({ head: at('forwards-head'), body: at('forwards') }, json);
        drawRing(at('ring'), { traffic: json });
        break;
      case 'upstreams':
        showHealth(health, last);
        showUpstreams({ head: at('upstreams-head'), body: at('upstreams'), none: at('upstreams-none') }, json);
        break;
      case 'sessions':
        showSessions(sessionsParts(), json, lookUp);
        break;
      case 'routes':
        showRoutes(tableParts(name), json);
        showStderrRoutes(stderrParts(), json, () => sources.stderr.now());
        break;
      case 'servers':
        showMemory(tableParts('memory'), json);
        showServers(tableParts(name), json);
        break;
      case 'states':
        showStates(tableParts(name), json);
        break;
      case 'stderr':
        showStderr(stderrParts(), json);
        break;
      case 'lookup':
        showFound(at('found'), json);
        drawRing(at('ring'), { found: json });
        break;
    }
  };
}

function tableParts(name) {
  return { head: at(`${name}-head`), body: at(name), note: at(`${name}-note`) };
}

function stderrParts() {
  return { card: at('stderr-card'), routes: at('stderr-routes'), lines: at('stderr'), none: at('stderr-none') };
}

function sessionsParts() {
  return {
    head: at('sessions-head'), body: at('sessions'), none: at('sessions-none'), page: at('sessions-page'),
    first: at('sessions-first'), back: at('sessions-back'), forward: at('sessions-next'),
  };
}

/** Looks up the session that was clicked in the table. */
function lookUp(id) {
  openView('cluster');
  at('look').focus();
  at('look').value = id;
  at('look-form').elements.kind.value = 'session';
  at('look-form').requestSubmit();
  at('look-title').scrollIntoView({ block: 'nearest' });
}

/** Highlights a node on the ring, or ends that. */
function pick(name) {
  picked = picked === name ? null : name;
  showMembers({ head: at('members-head'), body: at('members') }, last, picked, pick);
  drawRing(at('ring'), { picked });
}

/** The list of members needs no other node, so it shows whether this node answers at all. */
function toldOfNode(outcome) {
  if (outcome === 'token') return askForToken();
  const wasSilent = silentSince !== null;
  silentSince = outcome === 'answered' ? null : silentSince ?? new Date();
  document.body.classList.toggle('old', silentSince !== null);
  at('silence').hidden = silentSince === null;
  at('pulse').className = silentSince === null ? 'pulse good' : 'pulse bad';
  if (silentSince !== null) {
    say(at('silence'), `This node has not answered since ${time(silentSince)}; trying again. The figures below are from before.`);
    say(at('pulse-text'), `no answer since ${time(silentSince)}`);
    return undefined;
  }
  say(at('pulse-text'), `live, as of ${time(new Date())}`);
  if (wasSilent) everythingNow();
  return undefined;
}

function toldOf(name) {
  return (outcome) => {
    if (outcome === 'token') return askForToken();
    staleSince[name] = outcome === 'answered' ? null : staleSince[name] ?? new Date();
    const note = document.querySelector(`[data-stale="${name}"]`);
    if (!note) return undefined;
    const mute = last[name]?.unreachable ?? [];
    const old = staleSince[name] ? `not current since ${time(staleSince[name])}` : '';
    say(note, old || (mute.length > 0 ? `incomplete: no answer from ${mute.join(', ')}` : ''));
    return undefined;
  };
}

function toldOfLookup(outcome, error) {
  if (outcome === 'token') return askForToken();
  if (outcome === 'refused') showRefusal(at('found'), `The node refused the lookup: ${error.message}.`);
  return undefined;
}

function toldOfEvents(state) {
  if (state === 'token') return askForToken();
  say(at('events-state'), state === 'lost' ? `interrupted since ${time(new Date())}; trying again` : '');
  return undefined;
}

/** Shows an event. If it is not older than the page, everything is polled again. */
function heard(event) {
  const into = { list: at('events'), none: at('events-none'), spoken: at('spoken') };
  const isNews = event.at === undefined || event.at >= performance.timeOrigin;
  if (showEvent(into, event, isNews) && isNews) {
    for (const source of Object.values(sources)) source.soon();
  }
}

function everythingNow() {
  for (const [name, source] of Object.entries(sources)) {
    if (name !== 'members') source.now();
  }
}

/** Shows the form for the token and stops polling until it is submitted. */
function askForToken() {
  Object.values(sources).forEach((source) => source.stop());
  const form = at('token-form');
  if (!form.hidden) return;
  say(form.querySelector('label'), hasToken() ? 'That is not this node\'s admin token' : 'This node asks for its admin token');
  form.hidden = false;
  at('main').hidden = true;
  say(at('pulse-text'), 'waiting for the token');
  at('token').focus();
}

function begin() {
  at('token-form').hidden = true;
  at('main').hidden = false;
  sources.members.now();
  everythingNow();
  events.start();
}

at('token-form').addEventListener('submit', (event) => {
  event.preventDefault();
  const token = at('token').value.trim();
  if (token === '') return;
  keepToken(token);
  at('token').value = '';
  begin();
});
listenToViews(everythingNow);
listenToLookups(at('look-form'), () => sources.lookup.now());
at('servers-sort').addEventListener('change', () => sources.servers.now());
turnPages(sessionsParts(), () => sources.sessions.now());
document.addEventListener('visibilitychange', () => {
  if (document.hidden) return;
  sources.members.now();
  everythingNow();
});
begin();
