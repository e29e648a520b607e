// The state of the backup, from /v1/status.

import { say } from './build.js';
import { duration } from './words.js';

const ROLES = {
  claiming: ['Starting', 'This cluster does not write the backup yet.'],
  read_only: ['Read-only', 'This cluster restores from the backup, but never changes it.'],
};

/** `status` is null if the node has not answered. */
export function showBackup(into, status) {
  const [state, note, tone = ''] = status ? describe(status.backup) : ['Unknown', 'This node does not report its status.'];
  say(into.body, state);
  into.body.className = tone;
  say(into.note, note);
}

function describe(backup) {
  if (!backup) return ['None', 'No [backup] is configured, so only the nodes hold saved states.'];
  const lag = backup.lag_s > 0 ? `The oldest missing change is ${duration(backup.lag_s)} old.` : '';
  if (backup.failing) return ['Failing', `The problems above name the cause. ${lag}`, 'bad'];
  if (backup.role === 'writer') return ['Working', lag || 'The backup is up to date.', 'good'];
  return ROLES[backup.role] ?? [backup.role, lag];
}
