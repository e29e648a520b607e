// Requests to the node that serves this page. The admin token, where there is one, lives in this tab's
// sessionStorage and nowhere else; it travels in a header, which is why events are read with fetch, too.

const TOKEN = 'ringway-admin-token';

// The node waits a few seconds at most for other nodes.
const ANSWER_MS = 8_000;

/** The node requires a token, or rejects the one that was sent. */
export class TokenWanted extends Error {}

/** The node refused the request; the message says why. */
export class Refused extends Error {}

/** No usable answer: the node is down or hangs, or something else answers at its address. */
export class Silent extends Error {}

let namedTokenFile = null;

/** The file on the node's host with its generated token, if the last 401 named one; otherwise null. */
export const tokenFile = () => namedTokenFile;

export function keepToken(token) {
  sessionStorage.setItem(TOKEN, token);
}

export function hasToken() {
  return Boolean(sessionStorage.getItem(TOKEN));
}

/** The JSON that the node answers to `GET path`. */
export async function ask(path, timeoutMs = ANSWER_MS) {
  const answer = await send(path, AbortSignal.timeout(timeoutMs));
  let body;
  try {
    body = await answer.json();
  } catch {
    throw new Silent(`${path}: an answer that is not JSON`);
  }
  if (!answer.ok) throw new Refused(body.error ?? `status ${answer.status}`);
  return body;
}

/** The body of a stream of events; `signal` ends it. */
export async function open(path, signal) {
  const answer = await send(path, signal);
  if (!answer.ok) throw new Refused(`status ${answer.status}`);
  return answer.body;
}

async function send(path, signal) {
  const token = sessionStorage.getItem(TOKEN);
  const headers = new Headers();
  try {
    if (token) headers.set('authorization', `Bearer ${token}`);
  } catch {
    // No header can carry this text, so it is not the node's token.
    throw new TokenWanted();
  }
  let answer;
  try {
    // A proxy may serve the page below a path of its own, and may need its login's cookie.
    answer = await fetch(`.${path}`, { headers, signal, cache: 'no-store', credentials: 'same-origin', redirect: 'error' });
  } catch (error) {
    throw new Silent(`${path}: ${error.message}`);
  }
  if (answer.status === 401) {
    const body = await answer.json().catch(() => null);
    // The rejection says nothing about a token that was entered while the request was in flight.
    if (sessionStorage.getItem(TOKEN) !== token) return send(path, signal);
    namedTokenFile = typeof body?.token_file === 'string' ? body.token_file : null;
    throw new TokenWanted();
  }
  if (answer.status >= 500) throw new Silent(`${path}: status ${answer.status}`);
  return answer;
}
