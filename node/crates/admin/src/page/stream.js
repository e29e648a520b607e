// Reads server-sent events with fetch, because EventSource can't send an Authorization header. A stream that ends is
// opened again after a growing pause, and then begins with all recent events: the node may have restarted, and learned of them anew.

import { open, TokenWanted } from './ask.js';

const PAUSE_MS = 1_000;
const PAUSE_MS_MAX = 8_000;
// The node sends at least a comment every 15 s: after three missing ones the stream is taken for dead.
const SILENCE_MS = 45_000;
// An event has a few hundred bytes; this bounds the memory.
const EVENT_LEN_MAX = 1 << 20;

export class Stream {
  #aborting = null;
  #timer = 0;
  #failures = 0;

  /** `heard(json)` gets each event's data, `told('open' | 'lost' | 'token')` the state of the stream. */
  constructor({ path, heard, told }) {
    Object.assign(this, { path, heard, told });
  }

  start() {
    clearTimeout(this.#timer);
    this.#aborting?.abort();
    this.#follow(new AbortController());
  }

  async #follow(aborting) {
    this.#aborting = aborting;
    try {
      const body = await open(this.path, aborting.signal);
      this.#failures = 0;
      this.told('open');
      await this.#read(body.getReader(), aborting);
    } catch (error) {
      if (error instanceof TokenWanted) {
        this.told('token');
        return;
      }
    }
    // Another stream has been started meanwhile.
    if (this.#aborting !== aborting) return;
    aborting.abort();
    this.told('lost');
    const pause = Math.min(PAUSE_MS * 2 ** this.#failures, PAUSE_MS_MAX);
    this.#failures += 1;
    this.#timer = setTimeout(() => this.start(), pause);
  }

  async #read(reader, aborting) {
    const decoder = new TextDecoder();
    let text = '';
    for (;;) {
      const watch = setTimeout(() => aborting.abort(), SILENCE_MS);
      const { done, value } = await reader.read().finally(() => clearTimeout(watch));
      if (done) return;
      text += decoder.decode(value, { stream: true });
      const events = text.split(/\r?\n\r?\n/);
      text = events.pop();
      if (text.length > EVENT_LEN_MAX) throw new Error('an event without an end');
      for (const event of events) this.#pass(event);
    }
  }

  #pass(event) {
    const lines = event.split(/\r?\n/).filter((line) => line.startsWith('data:'));
    const data = lines.map((line) => line.slice('data:'.length)).join('\n');
    if (data !== '') this.heard(JSON.parse(data));
  }
}
