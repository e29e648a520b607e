// The dashboard: which resources it polls, and what each answer changes on the page.
//
// `last` always holds exactly the answers that the page shows; tests compare the two by `window.ringway.last`.

import { showActivity } from './activity.js';
import { hasToken, keepToken, tokenFile } from './ask.js';
import { showBackup } from './backup.js';
import { say } from './build.js';
import { callsPath, showCalls } from './calls.js';
import { colour } from './colours.js';
import { learnOwnAddress, showDrainCommands } from './commands.js';
import { clearEvents, showEvent } from './events.js';
import { failuresPath, listenToFailures, showFailures } from './failures.js';
import { chosenCaller, filterQuery, listenToFilter, nameFilter, showFilter } from './filter.js';
import { keepTablesFitted } from './fit.js';
import { showForwards } from './forwards.js';
import { listenToLookups, lookupPath, showFound, showNoResult } from './lookup.js';
import { isLarge, needsFullWidth, showDown, showMembers, showOtherPages } from './members.js';
import { drawRing, listenToRing } from './ring.js';
import { showRoutes } from './routes.js';
import { serversPath, showMemory, showServers } from './servers.js';
import { returnToFirstPage, sessionsPath, showSessions, turnPages } from './sessions.js';
import { Source } from './source.js';
import { showStates } from './states.js';
import { showStatus } from './status.js';
import { showStderr, showStderrRoutes, stderrPath } from './stderr.js';
import { Stream } from './stream.js';
import { showTotals, showZones } from './totals.js';
import { showUpstreams } from './upstreams.js';
import { showNoUser, showUser, showUsers, userPath, usersPath } from './users.js';
import { currentView, listenToViews, openView } from './views.js';
import { compareNames, time } from './words.js';

const at = (id) => document.getElementById(id);
const last = {
  status: null, members: null, ring: null, traffic: null, lookup: null, routes: null, failures: null, users: null, user: null,
  upstreams: null, sessions: null, servers: null, states: null, stderr: null, calls: null,
};
window.ringway = { last };

/** The node that is highlighted on the ring, or null. */
let picked = null;
/** The filter that the service view's data follows, as a query. */
let shownFilter = '';
/** Since when the node has not answered, or null. */
let silentSince = null;
/** The same for each resource, and for the events. */
const staleSince = {};
/** Whether the page waits for the list of members, which gives each node its colour before anything else names it. */
let isStarting = true;

// For resources that make every node report all its sessions, copies or minutes.
const COSTLY_PAUSE_MS = 10_000;
// For the service view, the node asks the other nodes up to four times, and each time waits for a silent one.
const SERVICE_TIMEOUT_MS = 15_000;
// A hidden tab still shows its title. It may stay open for days, and each status makes every node run its checks.
const TITLE_PAUSE_MS = 15_000;

const sources = {
  status: new Source({ path: () => '/v1/status', show: showAll('status'), told: toldOfStatus, hiddenPauseMs: TITLE_PAUSE_MS }),
  members: new Source({ path: () => '/v1/members', show: showAll('members'), told: toldOfNode }),
  // The ring only changes with the view.
  ring: new Source({
    path: () => (last.ring && last.ring.view === last.members?.view ? null : '/v1/ring?arcs=1'),
    show: showAll('ring'),
    told: toldOf('ring'),
  }),
  traffic: new Source({ path: () => '/v1/traffic', show: showAll('traffic'), told: toldOf('traffic') }),
  routes: serviceSource('routes', () => '/v1/routes?history=1', COSTLY_PAUSE_MS),
  failures: serviceSource('failures', () => failuresPath(parts('failures'))),
  calls: serviceSource('calls', () => callsPath(callsParts())),
  users: serviceSource('users', usersPath, COSTLY_PAUSE_MS),
  user: serviceSource('user', userPath, COSTLY_PAUSE_MS, toldOfUser),
  upstreams: detailSource('upstreams', () => '/v1/upstreams'),
  sessions: detailSource('sessions', sessionsPath),
  servers: detailSource('servers', () => serversPath(at('servers-sort'))),
  states: detailSource('states', () => '/v1/state', COSTLY_PAUSE_MS),
  stderr: detailSource('stderr', stderrPath),
  lookup: new Source({ path: lookupPath, show: showAll('lookup'), told: toldOfLookup }),
};

const events = new Stream({ path: '/v1/events', heard, told: toldOfEvents });

/** A resource that is polled only while the service view is open. */
function serviceSource(name, path, pauseMs, told = toldOf(name)) {
  const pathInView = () => (currentView() === 'service' ? path() : null);
  return new Source({ path: pathInView, show: showAll(name), told, pauseMs, timeoutMs: SERVICE_TIMEOUT_MS });
}

/** A resource that is polled only while its table is unfolded. */
function detailSource(name, path, pauseMs) {
  const details = at(name).closest('details');
  details.addEventListener('toggle', () => sources[name].now());
  return serviceSource(name, () => (details.open ? path() : null), pauseMs);
}

function showAll(name) {
  return (json) => {
    last[name] = json;
    if (['status', 'routes', 'failures', 'user'].includes(name)) showActivity(parts('activity'), last);
    if (['status', 'members'].includes(name)) showDrainCommands({ card: at('drain-card'), body: at('drain') }, last);
    switch (name) {
      case 'status':
        showStatus(statusParts(), json);
        showTitle();
        showBackup(parts('backup'), json);
        break;
      case 'failures':
        showFailures(parts(name), json);
        break;
      case 'calls':
        showCalls(callsParts(), json);
        break;
      case 'users':
        showUsers({ ...parts(name), total: at('users-total'), suggestions: at('callers') }, json);
        break;
      case 'user':
        showUser(parts(name), json);
        nameFilter(at('filter'), json);
        break;
      case 'members':
        json.members.map((member) => member.name).sort(compareNames).forEach(colour);
        learnOwnAddress(json.members);
        say(at('seen-by'), json.members.find((member) => member.self)?.name ?? 'this node');
        say(at('view'), json.view);
        say(at('wire'), String(json.wire));
        showTitle();
        if (json.view !== last.ring?.view) sources.ring.now();
        at('main').classList.toggle('large', isLarge(json.members));
        at('cluster-view').classList.toggle('stacked', needsFullWidth(json.members));
        showDown(parts('down'), json.members);
        drawRing(at('ring'), { members: json.members });
        showZones(at('zones'), json.zone_loss);
        showTotals(at('totals'), json.members, last.traffic);
        showNodes();
        break;
      case 'ring':
        showNodes();
        drawRing(at('ring'), { ring: json });
        break;
      case 'traffic':
        if (last.members) showTotals(at('totals'), last.members.members, json);
        showNodes();
        showForwards({ head: at('forwards-head'), body: at('forwards') }, json);
        drawRing(at('ring'), { traffic: json });
        break;
      case 'upstreams':
        showUpstreams({ head: at('upstreams-head'), body: at('upstreams'), none: at('upstreams-none'), retired: at('retired') }, json);
        break;
      case 'sessions':
        showSessions(sessionsParts(), json, lookUp);
        break;
      case 'routes':
        showRoutes(parts(name), json);
        showStderrRoutes(stderrParts(), json, () => sources.stderr.now());
        break;
      case 'servers':
        showMemory(parts('memory'), json);
        showServers(parts(name), json);
        break;
      case 'states':
        showStates(parts(name), json);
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

function parts(name) {
  return { title: at(`${name}-title`), head: at(`${name}-head`), body: at(name), note: at(`${name}-note`), more: at(`${name}-more`) };
}

function showNodes() {
  showMembers({ head: at('members-head'), body: at('members') }, last, { picked, isSilent: silentSince !== null }, pick);
}

function callsParts() {
  return { ...parts('calls'), choice: at('calls-by') };
}

function eventsParts() {
  return { list: at('events'), none: at('events-none'), spoken: at('spoken') };
}

function statusParts() {
  return { banner: at('banner'), headline: at('headline'), summary: at('health'), problems: at('problems'), more: at('problems-more') };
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

/** The headline comes first, since a tab has room for only a few words. */
function showTitle() {
  const lead = at('token-form').hidden ? at('headline').textContent : 'Admin token needed';
  document.title = `${lead} · Ringway${last.members ? `: ${at('seen-by').textContent}` : ''}`;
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
  showNodes();
  drawRing(at('ring'), { picked });
  if (picked !== null && needsFullWidth(last.members.members)) at('ring').scrollIntoView({ block: 'nearest' });
}

/** The list of members needs no other node, so it shows whether this node answers at all. */
function toldOfNode(outcome) {
  if (outcome === 'token') return askForToken();
  const wasSilent = silentSince !== null;
  silentSince = outcome === 'answered' ? null : silentSince ?? new Date();
  document.body.classList.toggle('old', silentSince !== null);
  at('silence').hidden = silentSince === null;
  at('pulse').className = silentSince === null ? 'pulse good' : 'pulse bad';
  if (wasSilent !== (silentSince !== null)) {
    showNodes();
    showOtherPages(at('other-pages'), last.members?.members ?? []);
  }
  if (silentSince !== null) {
    forgetStatus();
    say(at('silence-text'), `This node has not answered since ${time(silentSince)}; trying again. The figures below are from before.`);
    say(at('pulse-text'), `no answer since ${time(silentSince)}`);
    return undefined;
  }
  say(at('pulse-text'), `live, as of ${time(new Date())}`);
  if (wasSilent || isStarting) everythingNow();
  if (isStarting) events.start();
  isStarting = false;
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

/** An earlier status says nothing about the present, so a failed request clears it. */
function toldOfStatus(outcome) {
  if (outcome === 'token') return askForToken();
  if (outcome !== 'answered') forgetStatus();
  return undefined;
}

function forgetStatus() {
  showAll('status')(null);
}

/** A refusal is an ordinary answer: the name is unknown or ambiguous. */
function toldOfUser(outcome, error) {
  if (outcome === 'refused') forgetUser(error.message);
  return toldOf('user')(outcome === 'refused' ? 'answered' : outcome);
}

function forgetUser(why) {
  last.user = null;
  showNoUser(parts('user'), why);
}

/** Removes the previous filter's data at once, so that it never appears under another name. */
function applyFilter() {
  if (shownFilter === String(filterQuery())) return;
  shownFilter = String(filterQuery());
  showFilter(at('filter'));
  at('users-card').hidden = chosenCaller() !== null;
  at('user-card').hidden = chosenCaller() === null;
  forgetUser('Asking…');
  showAll('failures')(null);
  showAll('calls')(null);
  returnToFirstPage();
  last.sessions = null;
  at('sessions').replaceChildren();
  // The link or button that had the focus may be gone.
  if (!at('filter').querySelector('input:focus')) at('filter').focus();
}

function toldOfLookup(outcome, error) {
  if (outcome === 'token') return askForToken();
  if (outcome === 'refused') forgetLookup(`The node refused the lookup: ${error.message}.`, 'bad');
  if (outcome === 'silent') forgetLookup('No result: this node does not answer. Trying again.', 'bad');
  return undefined;
}

/** An earlier result may be about another id, or about an owner that is gone. */
function forgetLookup(why, tone) {
  last.lookup = null;
  showNoResult(at('found'), why, tone);
  drawRing(at('ring'), { found: null });
}

function toldOfEvents(state) {
  if (state === 'token') return askForToken();
  if (state === 'open') clearEvents(eventsParts());
  staleSince.events = state === 'lost' ? staleSince.events ?? new Date() : null;
  say(at('events-state'), staleSince.events ? `interrupted since ${time(staleSince.events)}; trying again` : '');
  return undefined;
}

/** Shows an event. If it is not older than the page, everything is polled again. */
function heard(event) {
  const isNews = event.at === undefined || event.at >= performance.timeOrigin;
  showEvent(eventsParts(), event, isNews);
  if (isNews) Object.values(sources).forEach((source) => source.soon());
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
  say(at('token-file'), tokenFile() ?? '');
  at('token-generated').hidden = !tokenFile();
  at('token-configured').hidden = Boolean(tokenFile());
  if (!form.hidden) return;
  say(form.querySelector('label'), hasToken() ? 'That is not this node\'s admin token' : 'This node asks for its admin token');
  form.hidden = false;
  at('main').hidden = true;
  if (last.status) forgetStatus();
  showTitle();
  say(at('pulse-text'), 'waiting for the token');
  at('token').focus();
}

function begin() {
  at('token-form').hidden = true;
  at('main').hidden = false;
  showTitle();
  isStarting = true;
  sources.members.now();
}

at('token-form').addEventListener('submit', (event) => {
  event.preventDefault();
  const token = at('token').value.trim();
  if (token === '') return;
  keepToken(token);
  at('token').value = '';
  begin();
});
listenToViews(() => {
  applyFilter();
  everythingNow();
});
listenToRing(at('ring'), pick);
listenToFilter(at('filter'));
listenToFailures(parts('failures'), () => sources.failures.now());
listenToLookups(at('look-form'), () => {
  forgetLookup('Asking…', 'soft');
  sources.lookup.now();
});
at('calls-by').addEventListener('change', () => {
  showAll('calls')(null);
  sources.calls.now();
});
at('servers-sort').addEventListener('change', () => sources.servers.now());
turnPages(sessionsParts(), () => sources.sessions.now());
document.addEventListener('visibilitychange', () => {
  if (document.hidden) return;
  sources.members.now();
  everythingNow();
});
// A browser may suspend a hidden tab, whose title then can't follow the status.
document.addEventListener('freeze', forgetStatus);
keepTablesFitted(at('main'));
applyFilter();
begin();
