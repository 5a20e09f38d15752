// connect-redis: one Express server per node, and clients that log in and out.

const assert = require("node:assert");
const { once } = require("node:events");
const { promisify } = require("node:util");
// The package exports only to `import`, which does not search NODE_PATH.
const { RedisStore } = require(`${process.env.NODE_PATH}/connect-redis/dist/connect-redis.js`);
const express = require("express");
const session = require("express-session");
const { atEveryNode, byNode, main, nodeRedis, note } = require("./common");

async function serve(node) {
  const store = new RedisStore({ client: await nodeRedis(node, { disableOfflineQueue: true }) });
  const app = express();
  app.use(session({ store, secret: "of a test", resave: false, saveUninitialized: false }));
  app.get("/login/:user", async (request, response) => {
    request.session.user = request.params.user;
    // Save explicitly, because express-session otherwise reports success even if saving fails.
    await promisify((done) => request.session.save(done))();
    response.json(request.params.user);
  });
  app.get("/logout", async (request, response) => {
    await promisify((done) => request.session.destroy(done))();
    response.json(null);
  });
  app.get("/user", (request, response) => response.json(request.session.user ?? null));
  const server = app.listen(0, "127.0.0.1");
  await once(server, "listening");
  return `http://127.0.0.1:${server.address().port}`;
}

async function clients() {
  const sites = await byNode(serve);
  const cookies = new Map();

  async function visit(node, path, cookie = "") {
    const response = await fetch(sites[node] + path, { headers: { cookie } });
    const body = await response.text();
    assert.equal(response.status, 200);
    return { value: JSON.parse(body), cookie: response.headers.get("set-cookie")?.split(";")[0] };
  }

  async function read(event, node, key) {
    note(event, { key, value: (await visit(node, "/user", cookies.get(key))).value });
  }

  await atEveryNode(async (node, number) => {
    const key = `user-${node}-${number}`;
    const { cookie } = await visit(node, `/login/${key}`);
    const leaves = number % 3 === 2;
    if (leaves) await visit(node, "/logout", cookie);
    cookies.set(key, cookie);
    note("written", { node, key, value: leaves ? null : key });
    await read("read", (node % 3) + 1, key);
  });
  for (const key of cookies.keys()) await read("read at the end", 1, key);
}

main({ clients });
