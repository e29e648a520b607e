// A web application that keeps express-session and socket.io sessions in memory, each with a counter.

import { randomUUID } from 'node:crypto';
import express from 'express';
import session from 'express-session';
import { Server } from 'socket.io';

const app = express();
app.use(session({ secret: randomUUID(), resave: false, saveUninitialized: true }));
app.get('/', (_, response) => response.end());
app.get('/login', (request, response) => request.session.regenerate(() => response.json(request.session.count = 0)));
app.get('/count', (request, response) => response.json(request.session.count += 1));

const server = app.listen(0, '127.0.0.1', () => console.log(`web ready http://127.0.0.1:${server.address().port}`));
new Server(server).on('connection', (socket) => {
  let count = 0;
  socket.on('count', (reply) => reply(count += 1));
});
