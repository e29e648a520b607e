// Thirty socket.io clients with addresses of their own. Every other one only polls. They keep counting; at the start and for
// each line on stdin, the script prints which clients still have their first session.

import { createInterface } from 'node:readline';
import { setTimeout as sleep } from 'node:timers/promises';
import { io } from 'socket.io-client';

const clients = Array.from({ length: 30 }, (_, index) => {
  const extraHeaders = { 'X-Forwarded-For': `192.0.2.${index}` };
  const socket = io(process.argv[2], { forceNew: true, reconnection: false, upgrade: index % 2 === 0, extraHeaders });
  let count = 0;
  return async () => (count += 1) === await socket.timeout(30_000).emitWithAck('count').catch(String);
});

let isAsked = true;
createInterface({ input: process.stdin }).on('line', () => { isAsked = true; }).on('close', () => process.exit(0));
for (;;) {
  const reports = isAsked;
  isAsked = false;
  const results = await Promise.all(clients.map((call) => call()));
  if (reports) console.log(JSON.stringify(results));
  await sleep(200);
}
