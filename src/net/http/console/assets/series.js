// The history behind the charts, and the search for the cause of a rise in latency.
//
// The history has one point per second: `{ second, cluster, nodes }`. `cluster` maps the name of a
// measurement to its value, and `nodes` does the same for each node id. A value may be null.

import * as api from "./api.js";
import * as format from "./format.js";

export const HISTORY_SECONDS = 900;

/** The latest points are requested again, because a slow node's data arrives late. */
const CORRECTED_SECONDS = 5;

const BUSY = "busy_percent";
const ROUND_TRIP = "peer_rtt_p99_us";

/** The waits that add to a command's latency. */
const WAITS = {
  wal_sync_p99_us: "WAL sync",
  [ROUND_TRIP]: "Peer round trip",
  lock_wait_p99_us: "Lock wait",
};

/** Latency has risen if it exceeds its usual value both by this factor and by this much. */
const RISE_FACTOR = 3;
const RISE_MIN_US = 2000;

/** A worker thread that is busier than this makes commands queue. */
const SATURATED_PERCENT = 85;

/** So does one that runs a long command, which raises its busy share by at least this much. */
const BUSY_RISE_PERCENT = 20;

export class History {
  #points = new Map();

  /** Fetches the points that are new, and discards those that are too old. */
  async load() {
    const latest = Math.max(...this.#points.keys());
    const query = this.#points.size ? `?since=${latest - CORRECTED_SECONDS}` : "";
    const { now_ms, time, cluster, nodes } = await api.get(`series${query}`);
    time.forEach((second, index) => {
      const at = (columns) =>
        Object.fromEntries(Object.entries(columns).map(([name, values]) => [name, values[index]]));
      const byNode = Object.fromEntries(nodes.map(({ id, ...columns }) => [id, at(columns)]));
      this.#points.set(second, { second, cluster: at(cluster), nodes: byNode });
    });
    // Points lie in the future if the node's clock was set back.
    for (const second of this.#points.keys()) {
      const age = now_ms / 1000 - second;
      if (age > HISTORY_SECONDS || age < -CORRECTED_SECONDS) this.#points.delete(second);
    }
  }

  /** Returns the points of the last `length` seconds. A second without data has an empty point. */
  last(length) {
    const [oldest, latest] = [Math.min(...this.#points.keys()), Math.max(...this.#points.keys())];
    const points = [];
    for (let second = Math.max(oldest, latest - length); second <= latest; second++) {
      points.push(this.#points.get(second) ?? { second, cluster: {}, nodes: {} });
    }
    return points;
  }
}

/**
 * Describes a rise of the 99th percentile, and what else changed at that time. The rise is the
 * current one if latency is high now, and otherwise the highest peak. Returns null without a rise.
 */
export function explainLatency(points, events) {
  const latency = (point) => point.cluster.p99_us;
  const measured = points.filter((point) => latency(point) != null);
  if (measured.length < 10) return null;
  const usual = quantile(measured.map(latency), 0.2);
  const hasRisen = (value) => value >= Math.max(usual * RISE_FACTOR, usual + RISE_MIN_US);

  const recent = points.slice(-5);
  const now = quantile(recent.map(latency), 0.5);
  // Latency that was high from the start, as during a bulk load, has not risen.
  const sinceCalm = measured.slice(measured.findIndex((point) => !hasRisen(latency(point))));
  const peak = sinceCalm.reduce((a, b) => (latency(b) >= latency(a) ? b : a));
  const isCurrent = hasRisen(now);
  const high = isCurrent ? now : latency(peak);
  if (!hasRisen(high)) return null;

  // A command that waited is counted when it ends, which can be a second after its cause.
  const during = isCurrent ? recent : points.filter((p) => Math.abs(p.second - peak.second) <= 1);
  const causes = [
    ...eventsDuring(events, during[0].second - high / 1e6 - 2, during.at(-1).second + 1),
    ...changesDuring(points, during, isCurrent ? 0.5 : 1, high - usual),
  ];
  const [from, to] = [usual, high].map(format.micros);
  const rise = isCurrent
    ? `p99 latency has risen from ${from} to ${to}.`
    : `p99 latency rose from ${from} to ${to} at ${format.time(peak.second * 1000)}.`;
  return { rise, causes: causes.slice(0, 4) };
}

/** Returns the texts of at most two events between two times, oldest first. */
function eventsDuring(events, from, to) {
  const within = events.filter(({ time_ms }) => time_ms >= from * 1000 && time_ms <= to * 1000);
  return within
    .slice(-2)
    .reverse()
    .map((event) => event.text);
}

/** Describes the busy threads, and the waits that grew enough to explain part of a `rise`. */
function changesDuring(points, during, rank, rise) {
  const ids = Object.keys(points.at(-1).nodes);
  const calm = points.filter((point) => point.cluster.p99_us < rise / 2);
  const values = (some, id, name) => some.map((point) => point.nodes[id]?.[name]);
  // A calm second in which nothing waited has no value, and counts as zero.
  const usual = (id, name) => quantile(values(calm, id, name).map((value) => value ?? 0), 0.5);
  const high = (id, name) => quantile(values(during, id, name), rank);
  const worst = (some, name) => Math.max(...some.map((id) => high(id, name)));
  const growth = (id, name) => high(id, name) - usual(id, name);

  const busy = ids.filter(
    (id) => high(id, BUSY) >= SATURATED_PERCENT || growth(id, BUSY) >= BUSY_RISE_PERCENT,
  );
  const waits = Object.entries(WAITS).flatMap(([name, label]) => {
    const grown = ids.filter((id) => growth(id, name) >= Math.max(usual(id, name), rise / 4));
    if (!grown.length) return [];
    const time = worst(grown, name);
    const remark = name === ROUND_TRIP && busy.length ? ", which includes waits for that thread" : "";
    return {
      time,
      text: `${label} reached ${format.micros(time)} on ${format.nodeList(grown)}${remark}`,
    };
  });
  const share = format.percent(worst(busy, BUSY) / 100);
  return [
    ...(busy.length ? [`A worker thread was up to ${share} busy on ${format.nodeList(busy)}`] : []),
    ...waits.toSorted((a, b) => b.time - a.time).map((wait) => wait.text),
  ];
}

/** Returns the value at `rank`, from 0 to 1, among the values that are not null, or else 0. */
function quantile(values, rank) {
  const sorted = values.filter((value) => value != null).sort((a, b) => a - b);
  return sorted[Math.floor((sorted.length - 1) * rank)] ?? 0;
}
