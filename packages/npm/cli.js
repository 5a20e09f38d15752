#!/usr/bin/env node
// Runs the binary with this program's arguments, and passes on its signals and its exit status.

const { spawn } = require("node:child_process");
const { constants } = require("node:os");

const child = spawn(require("./index.js").findBinary(), process.argv.slice(2), { stdio: "inherit" });
for (const signal of ["SIGHUP", "SIGINT", "SIGTERM"]) process.on(signal, () => child.kill(signal));
child.on("exit", (status, signal) => process.exit(status ?? 128 + constants.signals[signal]));
