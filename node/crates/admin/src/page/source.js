// Polls one resource of the node: every two seconds while the page is visible, and at once after an event. There is
// one request at a time. While the node does not answer, the pauses double.

import { ask, Refused, TokenWanted } from './ask.js';

const PAUSE_MS = 2_000;
// A restarted node is found within this time.
const PAUSE_MS_MAX = 8_000;
// Events come in bursts, such as a death and the takeovers after it: one request for all of them.
const BURST_MS = 120;

export class Source {
  #timer = 0;
  #asking = false;
  #again = false;
  #failures = 0;

  /**
   * `path()` gives the path, or null while there is nothing to request; `show(json)` draws the answer;
   * `told(outcome, error)` is called after each attempt with 'answered', 'silent', 'refused' or 'token'. Only a
   * source with `hiddenPauseMs` keeps polling while the page is hidden.
   */
  constructor({ path, show, told, pauseMs = PAUSE_MS, hiddenPauseMs, timeoutMs }) {
    Object.assign(this, { path, show, told, pauseMs, hiddenPauseMs, timeoutMs });
  }

  /** Polls now, or again right after the request in progress. */
  now() {
    if (this.#asking) {
      this.#again = true;
    } else {
      this.#wait(0);
    }
  }

  /** The same, but one request for a burst of calls. A resource with a longer pause is costly, and keeps its pace. */
  soon() {
    if (this.#pauseMs() > PAUSE_MS) return;
    if (this.#asking) {
      this.#again = true;
    } else {
      this.#wait(BURST_MS);
    }
  }

  stop() {
    clearTimeout(this.#timer);
    this.#again = false;
  }

  #pauseMs() {
    return document.hidden ? this.hiddenPauseMs ?? this.pauseMs : this.pauseMs;
  }

  #wait(ms) {
    clearTimeout(this.#timer);
    this.#timer = setTimeout(() => this.#ask(), ms);
  }

  async #ask() {
    const path = this.path();
    if (path === null || (document.hidden && !this.hiddenPauseMs)) return;
    this.#asking = true;
    this.#again = false;
    const [outcome, error] = await this.#attempt(path);
    this.#asking = false;
    this.#failures = outcome === 'silent' ? this.#failures + 1 : 0;
    // If another page or caller has been chosen meanwhile, the outcome is outdated.
    if (path !== this.path()) {
      this.#wait(0);
      return;
    }
    this.told(outcome, error);
    if (outcome === 'token') return;
    if (this.#again && outcome === 'answered') {
      this.#wait(BURST_MS);
    } else {
      const pauseMs = this.#pauseMs();
      this.#wait(Math.min(pauseMs * 2 ** Math.max(0, this.#failures - 1), Math.max(pauseMs, PAUSE_MS_MAX)));
    }
  }

  async #attempt(path) {
    try {
      const json = await ask(path, this.timeoutMs);
      if (path === this.path()) this.show(json);
      return ['answered', null];
    } catch (error) {
      if (error instanceof TokenWanted) return ['token', error];
      if (error instanceof Refused) return ['refused', error];
      return ['silent', error];
    }
  }
}
