// The commands that the page offers for copying. Each has the address of the node that it is meant for.

import { keyed, make, say } from './build.js';

const DEFAULT_ADDRESS = '127.0.0.1:9400';
/** The commands that take `--admin`. */
const FOR_A_NODE = /^ringway (accounts|backup|block|calls|drain|events|failures|forget|members|remove-user|retire|routes|sessions|state|status|stderr|top|unblock|upstreams)\b/;

let ownAddress = DEFAULT_ADDRESS;

/** The admin address of a member, as a command on that member's host reaches it. */
const localAddress = ({ admin }) => admin.replace(/^0\.0\.0\.0:/, '127.0.0.1:').replace(/^\[::\]:/, '[::1]:');

export function learnOwnAddress(members) {
  const self = members.find((member) => member.self);
  if (self) ownAddress = localAddress(self);
}

/** Completes a command for the host of the node that serves this page. Any other text stays as it is. */
export function forThisNode(command) {
  return FOR_A_NODE.test(command) && ownAddress !== DEFAULT_ADDRESS ? `${command} --admin ${ownAddress}` : command;
}

/** Quotes a word for a shell, since users and servers choose some names. */
export function shellWord(text) {
  return /^\w[\w@.:/-]*$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`;
}

export function showDrainCommands(into, { status, members }) {
  const drainable = (members?.members ?? []).filter(({ name }) => status?.survival.may_drain.includes(name));
  into.card.hidden = drainable.length === 0;
  const create = ({ name }) => make('div', {}, make('dt', {}, name), make('dd', {}, make('code')));
  keyed(into.body, drainable, ({ name }) => name, create, (row, member) => {
    say(row.querySelector('code'), `ringway drain --admin ${localAddress(member)}`);
  });
}
