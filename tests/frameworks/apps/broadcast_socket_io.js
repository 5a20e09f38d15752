// The Socket.IO Redis adapter: one server per node, each with one client in a shared room.

const assert = require("node:assert");
const { once } = require("node:events");
const { createServer } = require("node:http");
const { createAdapter } = require("@socket.io/redis-adapter");
const { Server } = require("socket.io");
const { io } = require("socket.io-client");
const { broadcast, main, nodeRedis, noteError } = require("./common");

// The adapter does not wait for PUBLISH, so a broken connection would end the process.
process.on("unhandledRejection", noteError);

const servers = [];

async function join(node, onMessage) {
  const [publisher, subscriber] = [await nodeRedis(node), await nodeRedis(node)];
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  servers.push(server);
  server.on("connection", (socket) => socket.join("lobby"));
  // The reply to PING arrives after the adapter's subscriptions are confirmed.
  await subscriber.ping();
  const visitor = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await once(visitor.on("said", onMessage), "connect");
  return (text) => server.to("lobby").emit("said", text);
}

async function clients() {
  await broadcast(join);
  // The adapter uses PUBSUB NUMSUB to count the servers that must respond.
  for (const server of servers) assert.equal((await server.in("lobby").fetchSockets()).length, 3);
}

main({ clients }).catch((error) => {
  console.error(error);
  process.exit(1);
});
