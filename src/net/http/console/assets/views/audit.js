// The Audit view: who did what, on any node, newest first.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, choices, empty, state, table, visible } from "../widgets.js";

const TONES = { ok: "good", failed: "info", unknown: "warn", refused: "bad" };

const FILTERS = [
  ["all", "All"],
  ["actions", "Actions"],
  ["refusals", "Refusals"],
];

export class Audit {
  needs = "audit";
  #app;
  #records = null;
  #filter = "all";

  constructor(app) {
    this.#app = app;
  }

  async load() {
    this.#records = (await api.get("audit")).records;
  }

  contents() {
    if (!this.#records) return null;
    const kind = (record) => (record.outcome === "refused" ? "refusals" : "actions");
    const shown = this.#records.filter((record) => ["all", kind(record)].includes(this.#filter));
    const outcome = ({ outcome, count }) =>
      state(TONES[outcome], count > 1 ? `${outcome} ${format.count(count)} times` : outcome);
    const columns = [
      ["Time", "", (record) => format.time(record.time_ms)],
      ["User", "", (record) => visible(record.user)],
      ["Client", "optional", (record) => visible(record.client)],
      ["Node", "number optional", (record) => String(record.node)],
      ["Action", "prose", (record) => visible(`${record.action} ${record.target}`)],
      ["Outcome", "", outcome],
    ];
    const choose = (filter) => {
      this.#filter = filter;
      this.#app.draw();
    };
    return card(
      { title: "Audit log", tools: choices("Records to show", FILTERS, this.#filter, choose) },
      shown.length
        ? table(shown, columns, { row: (record) => ({ key: `${record.time_ms} ${record.id}` }) })
        : empty("Nothing was recorded."),
      h("footer", "These are the latest 100 records of each kind. quorate admin audit lists more."),
    );
  }
}
