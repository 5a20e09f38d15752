// The Overview: the health, the key figures, the nodes, and the charts of load and latency.

import * as api from "../api.js";
import { Chart, LOGARITHMIC, PERCENT, linear } from "../chart.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { HISTORY_SECONDS, History, explainLatency } from "../series.js";
import { banner, card, choices, consoleAddress, icon, meter, state, table } from "../widgets.js";
import { chartMark } from "./events.js";

export const HEALTH_TONES = {
  healthy: "good",
  degraded: "warn",
  unavailable: "bad",
  forming: "info",
};

const NODE_TONES = { up: "good", starting: "warn", stopping: "warn" };
const PERIODS = [60, 300, HISTORY_SECONDS].map((seconds) => [seconds, `${seconds / 60} min`]);
const SHORTEST_PERIOD = PERIODS[0][0];

/** A certificate with fewer days left is marked, as it is in the log. */
const CERTIFICATE_WARNING_DAYS = 30;

export class Overview {
  needs = "monitor";
  #app;
  #history = new History();
  #events = null;
  #period = 300;

  #throughput = new Chart({
    title: "Throughput",
    hint: "commands per second",
    unit: format.compact,
    scale: linear(10),
    hasLabels: true,
    isFilled: true,
  });
  #latency = new Chart({
    title: "Latency",
    hint: "with forwarding and commit, log scale",
    unit: format.micros,
    scale: LOGARITHMIC,
    hasLabels: true,
  });
  /** The charts with one line per node, by the name of their measurement. */
  #causes = {
    wal_sync_p99_us: waitChart("WAL sync", "p99, disk"),
    peer_rtt_p99_us: waitChart("Peer round trip", "p99, network or busy peer"),
    lock_wait_p99_us: waitChart("Lock wait", "p99, contended keys"),
    busy_percent: new Chart({
      title: "Worker busy",
      hint: "busiest thread",
      unit: (value) => format.percent(value == null ? null : value / 100),
      scale: PERCENT,
    }),
  };

  constructor(app) {
    this.#app = app;
  }

  async load() {
    const [{ events }] = await Promise.all([api.get("events"), this.#history.load()]);
    this.#events = events;
  }

  contents() {
    const { overview, session, failure } = this.#app;
    if (!overview) return null;
    const points = this.#history.last(this.#period);
    const isEmpty = overview.keys === 0 && overview.health.level === "healthy";
    return [
      healthBanner(overview, failure),
      upgradeBanner(overview),
      isEmpty && firstCommands(session),
      figures(overview, points.at(-1)?.cluster ?? {}),
      h("section.card", { key: "nodes", "aria-label": "Nodes" }, nodeTable(overview)),
      archiveCard(overview),
      this.#charts(points, overview),
    ];
  }

  #charts(points, { nodes, now_ms }) {
    const events = this.#events ?? [];
    const seconds = points.map((point) => point.second);
    const end = seconds.at(-1) ?? now_ms / 1000;
    // The axis grows with the history, so that a new cluster's first minute fills the chart.
    const range = [Math.min(seconds[0] ?? end, end - SHORTEST_PERIOD), end];
    const axis = { seconds, range, marks: events.map(chartMark) };
    const line = (label, pick) => ({ label, values: points.map((point) => pick(point) ?? null) });
    const ofCluster = (labels) =>
      Object.entries(labels).map(([name, label]) => line(label, (point) => point.cluster[name]));
    const byNode = (name) =>
      nodes.map(({ id }) => line(`Node ${id}`, (point) => point.nodes[id]?.[name]));
    const choose = (period) => {
      this.#period = period;
      this.#app.draw();
    };

    const load = { commands: "All", reads: "Reads", writes: "Writes", errors: "Errors" };
    return card(
      { title: "Load and latency", tools: choices("Period", PERIODS, this.#period, choose) },
      h(
        "div.charts",
        this.#throughput.update(axis, ofCluster(load)),
        this.#latency.update(axis, ofCluster({ p99_us: "p99", p50_us: "p50" })),
      ),
      latencyNote(explainLatency(points, events)),
      h(
        "div.charts.small",
        Object.entries(this.#causes).map(([name, chart]) => chart.update(axis, byNode(name))),
      ),
    );
  }
}

function waitChart(title, hint) {
  return new Chart({ title, hint, unit: format.micros, scale: linear(1000) });
}

function healthBanner({ health, missing, moves }, failure) {
  const sentence = failure ? `Last known state. ${health.sentence}` : health.sentence;
  return banner(
    failure ? "info" : HEALTH_TONES[health.level],
    { key: "health" },
    h("h1", { id: "health" }, sentence),
    moves !== null &&
      h(
        "p",
        { id: "moves" },
        `${format.plural(moves.count, "move")} left, with ${format.bytes(moves.bytes)}. `,
        moves.is_paused ? "Moves are paused." : `About ${format.duration(moves.seconds)} to go.`,
      ),
    missing.length > 0 &&
      h(
        "p",
        { id: "missing" },
        `No data from ${format.nodeList(missing)}. `,
        "Memory, load and latency cover only the other nodes.",
      ),
  );
}

/** Reports a rolling upgrade that has begun, but has not been finalized. */
function upgradeBanner({ nodes, cluster_version }) {
  const newest = (node) => node.status?.newest_version ?? 0;
  const target = Math.max(...nodes.map(newest));
  if (target <= cluster_version) return null;
  const behind = nodes.filter((node) => newest(node) < target).map((node) => node.id);
  const text = behind.length
    ? `The upgrade to version ${target} waits for ${format.nodeList(behind)}.`
    : `All nodes support version ${target}. Run quorate admin upgrade finalize to activate it.`;
  return banner("info", { key: "upgrade", id: "upgrade" }, h("p", text));
}

function firstCommands({ client_address, authenticated }) {
  const [, host, port] = client_address.match(/^\[?(.*?)\]?:(\d+)$/) ?? [];
  const target = host === "127.0.0.1" ? `-p ${port}` : `-h ${host} -p ${port}`;
  const commands = [
    `redis-cli ${target} set greeting hello`,
    `redis-cli ${target} get greeting`,
    `redis-benchmark ${target} -t set,get -r 10000 -n 200000 -q`,
  ];
  return card(
    { title: "First commands", hint: "The cluster has no keys yet." },
    h(
      "div.body",
      { id: "first-commands" },
      h(
        "p",
        "Write a key, read it, and watch some load in the charts below. Without redis-cli, use ",
        h("a", { href: "#data" }, "the prompt in the Data view"),
        ".",
      ),
      h("pre.commands", commands.join("\n")),
      authenticated && h("p.hint", "Add the options for your user, and for TLS if it is enabled."),
    ),
  );
}

function figures({ nodes, partitions, keys }, latest) {
  const figure = (name, value, note, tone) =>
    h(
      "div",
      h("dt", name),
      h("dd.value", { class: tone }, tone && icon(tone), value),
      h("dd.hint", note),
    );
  const problem = (name, ids, tone) => {
    const all = format.plural(partitions.total, "partition");
    const note = ids.length ? h("a", { href: "#partitions" }, `of ${all}`) : `of ${all}`;
    return figure(name, format.count(ids.length), note, ids.length > 0 && tone);
  };
  const failed = nodes.filter((node) => node.state !== "up").map((node) => node.id);
  const used = nodes.reduce((sum, node) => sum + (node.status?.memory.used ?? 0), 0);
  return h(
    "dl.card.figures",
    figure(
      "Nodes up",
      `${nodes.length - failed.length} of ${nodes.length}`,
      failed.length ? `without ${format.nodeList(failed)}` : "all responding",
      failed.length > 0 && "bad",
    ),
    problem("Unavailable", partitions.unavailable, "bad"),
    problem("Under-replicated", partitions.under_replicated, "warn"),
    figure("Memory", format.bytes(used), format.plural(keys, "key")),
    figure("Throughput", format.rate(latest.commands), `errors ${format.rate(latest.errors)}`),
    figure("Latency, p99", format.micros(latest.p99_us), `p50 ${format.micros(latest.p50_us)}`),
  );
}

function archiveCard({ nodes }) {
  const archive = nodes.find((node) => node.status?.archive)?.status.archive;
  if (!archive) return null;
  const { newest, gaps, problem, role, applied } = archive;
  if (role !== "primary" && role !== "migrating") {
    return card(
      { title: "Archive" },
      h(
        "p.body",
        `This cluster rejects writes, because its role is "${role}". `,
        applied && `It has the primary's state of ${format.time(applied)}. `,
        role === "standby" && newest && `It was up to date at ${format.time(newest)}. `,
        problem && h("b.warn", `Problem: ${problem}.`),
      ),
    );
  }
  return card(
    { title: "Archive" },
    h(
      "p.body",
      newest ? `Restorable up to ${format.time(newest)}. ` : "Nothing is restorable yet. ",
      gaps > 0 && `The history has ${format.plural(gaps, "gap")}. `,
      problem && h("b.warn", `New writes are not restorable: ${problem}.`),
    ),
  );
}

function nodeTable({ nodes, node: serving, now_ms }) {
  const reported = (cell) => (node) => (node.status ? cell(node.status) : format.UNKNOWN);
  const name = (node) =>
    node.id === serving || !node.status
      ? h("b", `Node ${node.id}`)
      : h(
          "a",
          { href: consoleAddress(node), title: "Open its console" },
          h("b", `Node ${node.id}`),
        );
  const condition = (node) => {
    const [tone, word] = nodeCondition(node);
    const since = node.state !== "up" && node.state_since_ms;
    const age = since && ` for ${format.duration((now_ms - since) / 1000)}`;
    return state(tone, h("span", word, age && h("span.optional", age)));
  };
  const memory = ({ memory: { used, limit } }) =>
    limit
      ? meter(used / limit, [
          format.bytes(used),
          h("span.muted.optional", `of ${format.bytes(limit)}`),
        ])
      : format.bytes(used);
  const resident = ({ memory: { resident, uses } }) => {
    const lines = Object.entries(uses).map(([name, bytes]) => `${name}: ${format.bytes(bytes)}`);
    return h("abbr", { title: lines.join("\n") }, format.bytes(resident));
  };
  const disk = ({ disk_free }) => (disk_free === null ? format.UNKNOWN : format.bytes(disk_free));
  const certificate = ({ certificate_expires }) => {
    if (certificate_expires === null) return format.UNKNOWN;
    const days = Math.floor((certificate_expires - now_ms / 1000) / 86_400);
    if (days < 0) return state("bad", "Expired");
    const left = format.plural(days, "day");
    return days < CERTIFICATE_WARNING_DAYS ? state("warn", left) : left;
  };
  const hasZones = nodes.some((node) => node.zone);
  const hasCertificates = nodes.some((node) => node.status?.certificate_expires);
  const columns = [
    ["Node", "", name],
    ["State", "", condition],
    ["Address", "optional", (node) => node.address],
    hasZones && ["Zone", "optional", (node) => node.zone ?? format.UNKNOWN],
    hasCertificates && ["Certificate", "number optional", reported(certificate)],
    ["Version", "optional", reported((status) => status.version)],
    ["Uptime", "number optional", reported((status) => format.duration(status.uptime_ms / 1000))],
    ["Leads", "number", reported((status) => `${status.leads} of ${status.replicas}`)],
    ["Clients", "number optional", reported((status) => format.count(status.clients))],
    ["Load", "number", reported((status) => format.rate(status.commands_per_s))],
    ["Resident", "number optional", reported(resident)],
    ["Free disk", "number optional", reported(disk)],
    ["Memory", "number", reported(memory)],
  ].filter(Boolean);
  return table(nodes, columns, { row: (node) => ({ class: nodeCondition(node)[0] }) });
}

/** Returns the tone and the word for a node's state. */
function nodeCondition({ state, status, drained }) {
  if (status?.disk_stalled) return ["bad", "Disk stalled"];
  if (status?.memory_alarm) return ["warn", "Memory alarm"];
  if (status?.disk_low) return ["warn", "Disk low"];
  if (drained && state === "up") return ["info", "Drained"];
  return [NODE_TONES[state] ?? "bad", format.capitalised(state)];
}

function latencyNote(explanation) {
  const { rise, causes } = explanation ?? {};
  const contents = explanation
    ? [
        h("b", rise),
        causes.length
          ? ` At the same time: ${causes.join(". ")}. `
          : " Nothing in the charts below changed as much. ",
        h("a", { href: "#workload" }, "See slow commands and contended keys."),
      ]
    : h(
        "span.muted",
        "No rise in latency was measured. The charts below show the usual causes of one.",
      );
  return h("p.body", { id: "latency-note", "data-selectable": true }, contents);
}
