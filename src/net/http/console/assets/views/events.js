// The Events view: elections, node failures, backups and changes of settings, newest first.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, choices, empty, missingData, state, table, visible } from "../widgets.js";

const KINDS = {
  election: "Election",
  node_down: "Node down",
  node_up: "Node up",
  node_started: "Node started",
  partitions: "Partitions",
  backup: "Backup",
  setting: "Setting",
  users: "Users",
  memory_alarm: "Memory alarm",
  disk_stall: "Disk stall",
  divergence: "Divergence",
};

const RECOVERIES = ["node_up", "node_started"];

/** The longest text that serves as its own label on a chart. */
const LABEL_LENGTH_MAX = 24;

const FILTERS = [
  [false, "All"],
  [true, "Problems"],
];

const kindOf = (event) => KINDS[event.kind] ?? event.kind;
const toneOf = ({ kind, severity }) =>
  ({ error: "bad", warning: "warn" })[severity] ?? (RECOVERIES.includes(kind) ? "good" : "info");

/** Returns the mark that represents an event on a chart. */
export function chartMark(event) {
  const text = visible(event.text);
  const label = text.length <= LABEL_LENGTH_MAX ? text : kindOf(event);
  const tone = toneOf(event);
  return {
    second: event.time_ms / 1000,
    text,
    // Elections accompany other events, whose labels matter more.
    label: event.kind === "election" ? null : label,
    tone: tone === "info" ? null : tone,
  };
}

export class Events {
  needs = "monitor";
  #app;
  #log = null;
  #onlyProblems = false;

  constructor(app) {
    this.#app = app;
  }

  async load() {
    this.#log = await api.get("events");
  }

  contents() {
    if (!this.#log) return null;
    const { events, missing, now_ms } = this.#log;
    const shown = events.filter((event) => !this.#onlyProblems || event.severity !== "info");
    const age = (event) => `${format.duration((now_ms - event.time_ms) / 1000)} ago`;
    const kind = (event) => state(toneOf(event), h("span.unseen-on-phone", kindOf(event)));
    const columns = [
      ["Time", "", (event) => format.time(event.time_ms)],
      ["Age", "number optional muted", age],
      [h("span.unseen-on-phone", "Kind"), "", kind],
      ["Event", "prose", (event) => visible(event.text)],
    ];
    const choose = (onlyProblems) => {
      this.#onlyProblems = onlyProblems;
      this.#app.draw();
    };
    return [
      missingData(missing, "Events that no other node recorded may be absent."),
      card(
        {
          title: "Events",
          hint: "Also marked on the charts.",
          tools: choices("Events to show", FILTERS, this.#onlyProblems, choose),
        },
        shown.length
          ? table(shown, columns, { row: (event) => ({ key: `${event.time_ms} ${event.kind}` }) })
          : empty(this.#onlyProblems ? "No problems were recorded." : "No events were recorded."),
        h("footer", "Nodes keep recent events in memory. Times are in this browser's time zone."),
      ),
    ];
  }
}
