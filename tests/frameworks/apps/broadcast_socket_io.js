// The Redis adapter of Socket.IO: a server at each node, and a visitor of each in one room.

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

async function join(node, hear) {
  const [publisher, subscriber] = [await nodeRedis(node), await nodeRedis(node)];
  const http = createServer().listen(0, "127.0.0.1");
  await once(http, "listening");
  const server = new Server(http, { adapter: createAdapter(publisher, subscriber) });
  servers.push(server);
  server.on("connection", (socket) => socket.join("lobby"));
  // Its reply comes behind those to the adapter's subscriptions.
  await subscriber.ping();
  const visitor = io(`http://127.0.0.1:${http.address().port}`, { transports: ["websocket"] });
  await once(visitor.on("said", hear), "connect");
  return (text) => server.to("lobby").emit("said", text);
}

async function clients() {
  await broadcast(join);
  // The adapter learns from PUBSUB NUMSUB how many servers have to answer.
  for (const server of servers) assert.equal((await server.in("lobby").fetchSockets()).length, 3);
}

main({ clients }).catch((error) => {
  console.error(error);
  process.exit(1);
});
