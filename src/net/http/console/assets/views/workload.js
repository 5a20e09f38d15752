// The Workload view: hot keys, commands, contention, large keys, the slow log and clients.
//
// A request makes the nodes scan for large keys for a few seconds, so only this view sends one.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, empty, keyAddress, meter, missingData, table, untrusted } from "../widgets.js";

export class Workload {
  #workload = null;
  #isDue = true;

  open() {
    this.#isDue = true;
  }

  /** Fetches the data on every second poll, because rows that move often are hard to read. */
  async load() {
    if (this.#isDue) this.#workload = await api.get("workload");
    this.#isDue = !this.#isDue;
  }

  contents() {
    if (!this.#workload) return null;
    const { missing, hot_keys, commands, tables, contention, large_keys, slow_log, clients } =
      this.#workload;
    const { proxies } = this.#workload;
    return [
      missingData(missing, "Commands, keys and clients cover only the other nodes."),
      h(
        "div.columns",
        panel("Hot keys", hot_keys, hotKeys),
        panel("Commands", commands, commandRates),
        panel("Lock contention", contention, contendedKeys),
        panel("Large keys", large_keys, largeKeys),
      ),
      panel("Requests across partitions", tables, spanningRequests),
      panel("Slowest calls", { ...slow_log, rows: slow_log.slowest }, slowestCalls),
      panel("Slow log", slow_log, slowLog),
      panel("Clients", clients, clientList),
      proxies.rows?.length > 0 && panel("Proxies", proxies, proxyList),
    ];
  }
}

/** Shows a list, or the reason why the user may not see it. `describe` supplies its columns. */
function panel(title, data, describe) {
  if (data.refused) return card({ title, hint: "Not permitted." }, empty(data.refused));
  const { hint, columns, none, key } = describe(data);
  const row = (item) => ({ key: key(item) });
  return card(
    { title, hint },
    data.rows.length
      ? table(data.rows, columns, { row, isTall: true, isRanked: true })
      : !data.hidden && empty(none),
    data.hidden > 0 && h("footer", `Your ACL rules hide ${format.plural(data.hidden, "key")}.`),
  );
}

const identifyKey = (item) => `${item.table} ${item.key.id}`;
const identifyOnNode = (item) => `${item.node} ${item.id}`;

/** Returns a cell that shows a share, with a bar that is full for the largest share in `rows`. */
const shareCell = (rows, field) => (item) =>
  meter(item[field] / Math.max(...rows.map((row) => row[field])), format.percent(item[field]));

const KEY_COLUMNS = [
  ["Key", "fill", keyLink],
  ["Table", "number optional muted", (item) => item.table],
];

function keyLink({ table, key, truncated }) {
  if (truncated) return untrusted(`${key.text}…`);
  return h("a", { href: keyAddress(table, key.id) }, untrusted(key.text));
}

const hotKeys = ({ rows }) => ({
  hint: "Estimated from a sample of recent accesses.",
  none: "No key was accessed recently.",
  key: identifyKey,
  columns: [
    ...KEY_COLUMNS,
    ["Writes", "number", (item) => format.percent(item.write_share)],
    ["Rate", "number", (item) => format.rate(item.per_second)],
    ["Share", "number", shareCell(rows, "share")],
  ],
});

const commandRates = ({ rows }) => ({
  hint: "In the last 5 seconds.",
  none: "No command has run yet.",
  key: (item) => item.name,
  columns: [
    ["Command", "fill", (item) => untrusted(item.name.toUpperCase().replace("|", " "))],
    ["Total calls", "number optional muted", (item) => format.compact(item.calls)],
    ["Errors", "number optional", (item) => format.rate(item.errors_per_second)],
    ["Rate", "number", (item) => format.rate(item.per_second)],
    ["Mean", "number", (item) => format.micros(item.per_second ? item.mean_us : null)],
    ["Time", "number", shareCell(rows, "time_share")],
  ],
});

const SPANNING_ADVICE = "Give related keys one hash tag, or use a table with its own placement.";

const spanningRequests = () => ({
  hint: "They need locks and a distributed commit. Estimated from a sample.",
  none: "No key was accessed recently.",
  key: (item) => item.table,
  columns: [
    ["Table", "", (item) => item.table],
    ["Advice", "fill", (item) => (item.costly ? SPANNING_ADVICE : "None")],
    ["All requests", "number optional", (item) => format.rate(item.per_second)],
    ["Share", "number", (item) => meter(item.spanning_share, format.percent(item.spanning_share))],
  ],
});

const contendedKeys = ({ rows, waiting, waits_per_second }) => ({
  hint: `${format.compact(waits_per_second)} waits per second; ${waiting} waiting now.`,
  none: "No request waited for a lock recently.",
  key: identifyKey,
  columns: [
    ...KEY_COLUMNS,
    ["Waits", "number", (item) => format.rate(item.per_second)],
    ["Share", "number", shareCell(rows, "share")],
  ],
});

const largeKeys = ({ complete, progress }) => ({
  hint: complete ? "From a scan of all keys." : `Scanning, ${format.percent(progress)} done.`,
  none: complete ? "No large key was found." : "No large key has been found yet.",
  key: identifyKey,
  columns: [
    ...KEY_COLUMNS,
    ["Type", "", (item) => h("span.tag", item.type)],
    ["Elements", "number optional", (item) => format.count(item.elements)],
    ["Size", "number", (item) => format.bytes(item.bytes)],
  ],
});

const slowLog = ({ threshold_us }) => ({
  hint: threshold_us != null && `Commands that took over ${format.micros(threshold_us)}.`,
  none: threshold_us == null ? "The slow log is off." : "No command was slow.",
  key: identifyOnNode,
  columns: [
    ["Time", "", (item) => format.time(item.at_ms)],
    ["Duration", "number", (item) => format.micros(item.duration_us)],
    ["Node", "number optional", (item) => item.node],
    ["Client", "optional", (item) => untrusted(item.name || item.address)],
    ["Command", "fill", slowCommand],
  ],
});

const slowestCalls = (data) => ({
  ...slowLog(data),
  hint: "One for each command, kept for 5 minutes. A long command also delays others.",
});

function slowCommand({ args, args_hidden }) {
  const quoted = args.map((word) => (/^[^\s"]+$/.test(word) ? word : `"${word}"`));
  return untrusted(quoted.join(" ") + (args_hidden ? " (arguments hidden)" : ""));
}

const clientList = ({ connected, blocked }) => ({
  hint: `${format.count(connected)} connected, ${format.count(blocked)} blocked.`,
  none: "No client is connected.",
  key: identifyOnNode,
  columns: [
    ["Address", "", (item) => untrusted(item.address)],
    ["Name", "optional", (item) => (item.name ? untrusted(item.name) : format.UNKNOWN)],
    ["User", "optional", (item) => untrusted(item.user)],
    ["Library", "optional", (item) => (item.library ? untrusted(item.library) : format.UNKNOWN)],
    ["Last command", "", lastCommand],
    ["Node", "number optional", (item) => item.node],
    ["Table", "number optional", (item) => item.table],
    ["Commands", "number optional", (item) => format.compact(item.commands)],
    ["Output", "number optional", (item) => format.bytes(item.output_bytes)],
    ["Age", "number optional", (item) => format.duration(item.age_s)],
    ["Idle", "number", (item) => format.duration(item.idle_s)],
  ],
});

const proxyList = () => ({
  hint: "Each proxy watches every node that it can reach.",
  key: identifyOnNode,
  columns: [
    ["Address", "fill", (item) => untrusted(item.address)],
    ["Node", "number", (item) => item.node],
    ["Connected for", "number", (item) => format.duration(item.age_s)],
  ],
});

function lastCommand({ last_command, blocked }) {
  const name = last_command?.toUpperCase() ?? format.UNKNOWN;
  return untrusted(blocked ? `${name} (blocked)` : name);
}
