// The history behind the charts, and the search for the cause of a rise in latency.
//
// The history has one point per second: `{ second, cluster, nodes }`. `cluster` maps the name of a
// measurement to its value, and `nodes` does the same for each node id. A value may be null.

import * as api from "./api.js";
import * as format from "./format.js";

export const HISTORY_SECONDS = 900;

/** The latest points are requested again, because a slow node's data arrives late. */
const CORRECTED_SECONDS = 5;

/** The waits that add to a command's latency. */
const WAITS = {
  wal_sync_p99_us: "WAL sync",
  peer_rtt_p99_us: "Peer round trip",
  lock_wait_p99_us: "Lock wait",
};

/** Latency has risen if it exceeds its usual value both by this factor and by this much. */
const RISE_FACTOR = 3;
const RISE_MIN_US = 2000;

/** A worker thread that is busier than this makes commands queue. */
const SATURATED_PERCENT = 85;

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
  const peak = measured.reduce((a, b) => (latency(b) >= latency(a) ? b : a));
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

/** Describes the waits that grew enough to explain part of a `rise`, and the saturated threads. */
function changesDuring(points, during, rank, rise) {
  const ids = Object.keys(points.at(-1).nodes);
  const level = (some, id, name, rank) =>
    quantile(
      some.map((point) => point.nodes[id]?.[name]),
      rank,
    );
  const calm = points.filter((point) => point.cluster.p99_us < rise / 2);

  const waits = Object.entries(WAITS).flatMap(([name, label]) => {
    const hasGrown = (id) => {
      const [usual, high] = [level(calm, id, name, 0.5), level(during, id, name, rank)];
      return high >= 2 * usual && high - usual >= rise / 4;
    };
    const grown = ids.filter(hasGrown);
    if (!grown.length) return [];
    const worst = Math.max(...grown.map((id) => level(during, id, name, rank)));
    return { worst, text: `${label} reached ${format.micros(worst)} on ${format.nodeList(grown)}` };
  });
  const saturated = ids.filter(
    (id) => level(during, id, "busy_percent", rank) >= SATURATED_PERCENT,
  );
  return [
    ...waits.toSorted((a, b) => b.worst - a.worst).map((wait) => wait.text),
    ...(saturated.length ? [`A worker thread was saturated on ${format.nodeList(saturated)}`] : []),
  ];
}

/** Returns the value at `rank`, from 0 to 1, among the values that are not null, or else 0. */
function quantile(values, rank) {
  const sorted = values.filter((value) => value != null).sort((a, b) => a - b);
  return sorted[Math.floor((sorted.length - 1) * rank)] ?? 0;
}
