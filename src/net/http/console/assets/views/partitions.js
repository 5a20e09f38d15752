// The Partitions view: a grid with one row for each partition and one column for each node.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, choices, empty, meter, missingData, state, table } from "../widgets.js";

const STATES = {
  healthy: ["good", "Healthy"],
  under_replicated: ["warn", "Under-replicated"],
  diverged: ["bad", "Replicas differ"],
  unavailable: ["bad", "Unavailable"],
};

/** The class and the word for each role of a replica. */
const ROLES = {
  leader: ["leader", "Leader"],
  follower: ["", "Follower"],
  replica: ["", "Replica"],
  candidate: ["warn", "Candidate"],
  learner: ["warn", "Catching up"],
  missing: ["bad", "No data"],
};

export class Partitions {
  needs = "monitor";
  #app;
  #grid = null;
  #onlyProblems = false;

  constructor(app) {
    this.#app = app;
  }

  async load() {
    this.#grid = await api.get("partitions");
  }

  contents() {
    if (!this.#grid) return null;
    const { partitions, missing, decisions } = this.#grid;
    const problems = partitions.filter((partition) => partition.state !== "healthy");
    const shown = this.#onlyProblems ? problems : partitions;
    const filters = [
      [false, `All ${partitions.length}`],
      [true, `Problems ${problems.length}`],
    ];
    const choose = (onlyProblems) => {
      this.#onlyProblems = onlyProblems;
      this.#app.draw();
    };
    const row = ({ id, state }) => ({ key: id, class: state === "unavailable" && "bad" });
    return [
      missingData(missing, "The lag of a missing replica is the leader's estimate."),
      card(
        {
          title: "Partitions",
          tools: choices("Partitions to show", filters, this.#onlyProblems, choose),
        },
        shown.length
          ? table(shown, columns(this.#grid), { row })
          : empty("Every partition is healthy."),
        h(
          "footer",
          "An under-replicated partition serves clients with fewer replicas than it should have. ",
          "An unavailable partition serves none. Lag counts log entries behind the leader.",
        ),
      ),
      decisions.length > 0 &&
        card(
          { title: "Splits and merges", hint: "Newest first." },
          h("ul.body", ...decisions.map((sentence) => h("li", sentence))),
        ),
    ];
  }
}

function columns({ partitions, nodes }) {
  const busiest = Math.max(...partitions.map((partition) => partition.ops_per_s ?? 0));
  const condition = (partition) => {
    const [tone, word] = STATES[partition.state];
    return state(tone, h("span.unseen-on-phone", word));
  };
  const nodeColumn = (id) => {
    const leads = partitions.filter((partition) => partition.leader === id).length;
    return [
      [h("b", `Node ${id}`), h("span.optional", ` leads ${leads}`)],
      "node",
      (partition) => replicaCell(partition.replicas.find((replica) => replica.node === id)),
    ];
  };
  const load = ({ ops_per_s, bytes }) => [
    meter(ops_per_s / busiest, format.rate(ops_per_s)),
    h("div.hint.only-on-phone", format.bytes(bytes)),
  ];
  return [
    ["Id", "", (partition) => h("b", partition.id)],
    [h("span.unseen-on-phone", "State"), "", condition],
    ["Tables", "optional muted", (partition) => ranges(partition.tables)],
    ["Slots", "optional muted", (partition) => partition.slots.join("–")],
    ...nodes.map(nodeColumn),
    ["Keys", "number optional", (partition) => format.count(partition.keys)],
    ["Size", "number optional", (partition) => format.bytes(partition.bytes)],
    ["Load", "number", load],
  ];
}

function replicaCell(replica) {
  if (!replica) return h("span.unseen", "No replica");
  const [classes, word] = ROLES[replica.role];
  let lag = null;
  if (replica.lag_ms != null) lag = format.micros(replica.lag_ms * 1000);
  else if (replica.lag != null && replica.role !== "leader") lag = format.compact(replica.lag);
  return h(
    "span.replica",
    h("span.role", { class: classes }, word),
    lag && h("span.hint", `lag ${lag}`),
  );
}

/** `[0, 1, 2, 5]` becomes "0–2, 5". */
function ranges(numbers) {
  const starts = numbers.filter((number) => !numbers.includes(number - 1));
  const ends = numbers.filter((number) => !numbers.includes(number + 1));
  return starts.map((start, i) => (start === ends[i] ? start : `${start}–${ends[i]}`)).join(", ");
}
