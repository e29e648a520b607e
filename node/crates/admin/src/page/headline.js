// Says in one line what users feel, for the banner and the tab's title. The nodes decide which problems are critical.

import { compareNames, list } from './words.js';

const OUTAGES_NAMED = 2;
const NAMES_MAX = 3;

/**
 * Words each critical kind, and the warnings about nodes. The outages that users feel most directly come first.
 * `routes` and `nodes` are noun phrases, and `where` is empty if all active nodes are concerned.
 */
const WORDINGS = new Map(Object.entries({
  route_down: ({ routes, where }) => `${routes.text} ${routes.is} down${where}`,
  no_tools: ({ routes, where }) => `${routes.text} ${routes.has} no tools${where}`,
  requests_failing: ({ routes, where }) => `Requests${routes.text && ` to ${routes.text}`} are failing${where}`,
  no_keys: ({ where }) => `API keys are refused${where}`,
  issuer_unknown: ({ where }) => `Tokens are refused${where}`,
  certificate_expired: ({ where }) => `The TLS certificate is not valid${where}`,
  port_unreachable: ({ where }) => `The client port is unreachable${where}`,
  node_parked: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} parked`,
  link_stalled: ({ nodes }) => `Calls between ${nodes.text} get no answer`,
  node_silent: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} not answering`,
  node_overloaded: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} overloaded`,
  disk_down: ({ where }) => `The disk is down${where}`,
  state_unsaved: ({ routes, where }) => `Changes${routes.text && ` to ${routes.text}`} are not saved${where}`,
  backup_unreadable: ({ where }) => `The backup is unreadable${where}`,
  node_dead: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} dead`,
  node_restarting: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} crashing repeatedly`,
  node_unready: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} not ready`,
  node_draining: ({ nodes }) => `${capitalize(nodes.text)} ${nodes.is} draining`,
}));

/** `status` is the answer of /v1/status, or null if there is none. */
export function headline(status) {
  if (!status) return 'The status is unknown';
  const sentences = outages(status).map(describe);
  if (sentences.length === 0) return 'No problems';
  const rest = sentences.length - OUTAGES_NAMED;
  return sentences.slice(0, OUTAGES_NAMED).join('. ') + (rest > 0 ? ` (and ${rest} more)` : '');
}

/** Returns one outage for each kind and set of nodes, with the subjects that have it. Only the worst severity counts. */
function outages({ health, problems, survival }) {
  const active = survival ? [...survival.may_drain, ...Object.keys(survival.drain_risks)] : [];
  const worst = problems.filter(({ severity }) => severity === health);
  const found = new Map();
  for (const { kind, severity, subject } of worst) {
    // A route has several problems if its replicas or the nodes fail for different causes.
    const same = worst.filter((other) => other.kind === kind && other.subject === subject);
    const nodes = [...new Set(same.flatMap((problem) => problem.nodes))].sort(compareNames);
    const key = JSON.stringify([kind, nodes]);
    const isEverywhere = active.length > 0 && active.every((node) => nodes.includes(node));
    if (!found.has(key)) found.set(key, { kind, severity, nodes, isEverywhere, subjects: new Set() });
    if (subject) found.get(key).subjects.add(subject);
  }
  const kinds = [...WORDINGS.keys()];
  const rank = ({ kind }) => (WORDINGS.has(kind) ? kinds.indexOf(kind) : kinds.length);
  return [...found.values()].sort((one, other) => rank(one) - rank(other));
}

function describe({ kind, severity, nodes: names, isEverywhere, subjects }) {
  const routes = nounPhrase([...subjects], '', 'routes');
  const nodes = nounPhrase(names, names.length === 1 ? 'node ' : 'nodes ', 'nodes');
  const where = isEverywhere || names.length === 0 ? '' : ` at ${nodes.text}`;
  if (WORDINGS.has(kind)) return WORDINGS.get(kind)({ routes, nodes, where });
  // The subject may be something other than a route.
  return `${capitalize(severity)}: ${kind.replaceAll('_', ' ')}${subjects.size === 1 ? ` (${routes.text})` : ''}${where}`;
}

/** Lists a few names, or counts many, with the verbs that agree. */
function nounPhrase(names, prefix, many) {
  const text = names.length > NAMES_MAX ? `${names.length} ${many}` : prefix + list(names);
  return names.length === 1 ? { text, is: 'is', has: 'has' } : { text, is: 'are', has: 'have' };
}

function capitalize(text) {
  return text.charAt(0).toUpperCase() + text.slice(1);
}
