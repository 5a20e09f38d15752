// Starts Quorate on free ports, for tests. index.d.ts describes the functions.

const { spawn } = require("node:child_process");
const { createInterface } = require("node:readline");

function findBinary() {
  const name = `@quorate/${process.platform}-${process.arch}`;
  try {
    return require.resolve(`${name}/quorate`);
  } catch (cause) {
    throw new Error(`the package ${name} is missing: install optional dependencies`, { cause });
  }
}

async function start({ nodes = 1, options = [] } = {}) {
  // The server stops when its input closes, which happens even if this process is killed. It is
  // detached, so it survives a signal to our process group, and can delete its data.
  // QUORATE_ variables are meant for other servers: QUORATE_DATA would keep data between tests.
  const variables = Object.entries(process.env).filter(([name]) => !name.startsWith("QUORATE_"));
  const child = spawn(findBinary(), ["local", "--fixture", "--nodes", String(nodes), ...options], {
    stdio: ["pipe", "pipe", "inherit"],
    env: Object.fromEntries(variables),
    detached: true,
  });
  const exited = new Promise((resolve) => child.once("exit", resolve));
  const line = await new Promise((resolve, reject) => {
    createInterface(child.stdout).once("line", resolve);
    child.once("error", reject);
    exited.then((status) => reject(new Error(`quorate exited with status ${status}`)));
  });
  // A server that is never stopped must not keep the test process alive.
  [child, child.stdin, child.stdout].forEach((handle) => handle.unref());
  const { urls, ports, data } = JSON.parse(line);
  const stop = async () => {
    child.ref();
    child.stdin.end();
    await exited;
  };
  return { url: urls[0], port: ports[0], urls, ports, data, stop };
}

module.exports = { findBinary, start };
