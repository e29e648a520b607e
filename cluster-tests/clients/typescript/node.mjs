// Starts a node for the clients that the conformance suite runs.

import { spawn } from 'node:child_process';
import { mkdtempSync, rmSync, writeFileSync } from 'node:fs';
import { tmpdir } from 'node:os';
import { join } from 'node:path';
import { createInterface } from 'node:readline';

/** Gives the node's address and what ends it. `files` has the text of `node.toml` and of the files beside it. */
export async function startNode(program, files) {
  const folder = mkdtempSync(join(tmpdir(), 'ringway-conformance-'));
  const config = join(folder, 'node.toml');
  for (const [name, text] of Object.entries(files)) writeFileSync(join(folder, name), text, { mode: 0o600 });
  const any = '127.0.0.1:0';
  const flags = ['node', '--config', config, '--listen', any, '--peer', any, '--admin', any];
  const node = spawn(program, flags, { stdio: ['ignore', 'pipe', 'inherit'] });
  const ended = new Promise((resolve) => { node.on('exit', resolve); });
  for await (const line of createInterface({ input: node.stdout })) {
    const listen = line.match(/listen=(\S+)/)?.[1];
    if (listen) {
      const end = async () => {
        node.kill();
        await ended;
        rmSync(folder, { recursive: true });
      };
      return { at: new URL(`http://${listen}`), end };
    }
  }
  throw new Error('the node has not started');
}
