// A line chart over time, with events marked on it. This is the only module that uses uPlot.
//
// Lines differ in their dash pattern as well as their colour. The legend shows the latest values,
// or those under the cursor, which the pointer or the arrow keys move on all charts at once.

import uPlot from "./vendor/uPlot.esm.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";

const DASHES = [[], [6, 3], [2, 3], [9, 3, 2, 3], [12, 4], [2, 6], [6, 3, 2, 3, 2, 3]];
const LABEL_HEIGHT = 18;
const TIME_STEPS = [5, 10, 15, 30, 60, 120, 300, 600, 900];

const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name);
const colour = (line) => `--line-${line % DASHES.length}`;
const dash = (line) => DASHES[line % DASHES.length];
const font = (pixels) => `${pixels}px ${css("--sans")}`;

/** Returns a scale from 0 to at least `top`, so that noise looks small. */
export const linear = (top) => ({ range: (_plot, _min, max) => [0, Math.max(top, max * 1.1)] });

export const PERCENT = { range: [0, 100] };

/** A scale on which a failover's peak does not flatten the usual latency. */
export const LOGARITHMIC = {
  distr: 3,
  range: (_plot, min, max) => {
    const low = 10 ** Math.floor(Math.log10(min > 0 && min < Infinity ? min : 100));
    return [low, Math.max(low * 100, 10 ** Math.ceil(Math.log10(max > 0 ? max : 1)))];
  },
};

export class Chart {
  element = document.createElement("figure");
  #canvas = document.createElement("div");
  #options;
  #plot;
  #lines = [];
  #marks = [];
  #range;

  /**
   * Takes `{ title, hint, unit, scale, hasLabels, isFilled }`. `unit` formats a value, and `scale`
   * is one of the scales above. `hasLabels` labels the marks, and `isFilled` shades the first line.
   */
  constructor(options) {
    this.#options = options;
    this.element.className = "chart";
    this.#canvas.className = "plot";
    this.#canvas.tabIndex = 0;
    this.#canvas.role = "application";
    this.#canvas.ariaLabel = `${options.title} chart. The arrow keys move through time.`;
    this.#canvas.onkeydown = (event) => this.#moveCursor(event);
    this.#canvas.onblur = () => this.#plot?.setCursor({ left: -10, top: -10 }, true, true);
    new ResizeObserver(() => this.#plot?.setSize(this.#size())).observe(this.#canvas);
    matchMedia("(prefers-color-scheme: dark)").addEventListener("change", () =>
      this.#plot?.redraw(false),
    );
  }

  /**
   * Shows `lines`, each `{ label, values }` with a value or null for each of `seconds`, within
   * `range`. A mark is `{ second, label, text, tone }`; only `second` and `text` are required.
   */
  update({ seconds, range, marks }, lines) {
    const isNew = lines.length !== this.#lines.length;
    [this.#lines, this.#marks, this.#range] = [lines, marks, range];
    const data = [seconds, ...lines.map((line) => line.values)];
    if (isNew) {
      this.#plot?.destroy();
      this.#plot = new uPlot(this.#configuration(), data, this.#canvas);
    } else {
      this.#plot?.setData(data);
    }
    this.#renderLegend();
    return this.element;
  }

  #size() {
    return { width: this.#canvas.clientWidth || 300, height: this.#canvas.clientHeight || 150 };
  }

  #configuration() {
    const { unit, scale, hasLabels } = this.#options;
    const axis = { stroke: () => css("--muted"), font: font(11), ticks: { show: false }, gap: 6 };
    const clock = (second, step) => format.time(second * 1000).slice(-8, step < 60 ? Infinity : -3);
    const fits = (plot, second) =>
      plot.valToPos(second, "x") < plot.bbox.width / uPlot.pxRatio - 20;
    return {
      ...this.#size(),
      padding: [hasLabels ? LABEL_HEIGHT + 4 : 8, 4, 0, 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: false }, sync: { key: "time" }, points: { size: 6 } },
      scales: {
        x: { time: false, range: () => this.#range },
        y: scale,
      },
      axes: [
        {
          ...axis,
          size: 24,
          space: 64,
          incrs: TIME_STEPS,
          grid: { show: false },
          values: (plot, ticks, _axis, _space, step) =>
            ticks.map((tick) => (fits(plot, tick) ? clock(tick, step) : null)),
        },
        {
          ...axis,
          size: 54,
          space: 28,
          grid: { stroke: () => css("--grid"), width: 1 },
          values: (_plot, ticks) => ticks.map(unit),
          ...(scale === LOGARITHMIC && { splits: powersOfTen, filter: (_plot, ticks) => ticks }),
        },
      ],
      series: [
        {},
        ...this.#lines.map((_, line) => ({
          stroke: () => css(colour(line)),
          fill: this.#options.isFilled && line === 0 ? () => css("--area") : undefined,
          dash: dash(line).map((length) => length * devicePixelRatio),
          width: 1.5,
          // A sample between two gaps has no line, so it is drawn as a point.
          points: { show: false, size: 3, filter: (plot, series) => isolated(plot.data[series]) },
        })),
      ],
      hooks: { draw: [(plot) => this.#drawMarks(plot)], setCursor: [() => this.#renderLegend()] },
    };
  }

  /** Draws a labelled line for each major event, and a triangle on the axis for each minor one. */
  #drawMarks(plot) {
    const { ctx, bbox } = plot;
    const [left, top, width, height] = [bbox.left, bbox.top, bbox.width, bbox.height].map(
      (pixels) => pixels / uPlot.pxRatio,
    );
    ctx.save();
    ctx.scale(uPlot.pxRatio, uPlot.pxRatio);
    Object.assign(ctx, { font: `600 ${font(11)}`, textAlign: "left", textBaseline: "middle" });
    // Where labels would overlap, failures take precedence, and then newer events.
    const order = (a, b) => (b.tone === "bad") - (a.tone === "bad") || b.second - a.second;
    const taken = [];
    for (const { second, label, tone } of this.#marks.toSorted(order)) {
      const x = Math.round(left + plot.valToPos(second, "x")) + 0.5;
      if (x < left || x > left + width + 1) continue;
      ctx.fillStyle = ctx.strokeStyle = css(`--${tone ?? "muted"}`);
      if (!label) {
        ctx.fill(new Path2D(`M${x} ${top + height}l4 6h-8z`));
        continue;
      }
      ctx.lineWidth = 1;
      ctx.setLineDash([3, 3]);
      ctx.stroke(new Path2D(`M${x} ${top - 4}v${height + 4}`));
      const length = ctx.measureText(label).width;
      const start = Math.max(0, Math.min(x - length / 2, left + width - length));
      const isFree = taken.every(([from, to]) => start > to + 8 || start + length < from - 8);
      if (this.#options.hasLabels && isFree) {
        ctx.fillText(label, start, top - LABEL_HEIGHT / 2 - 3);
        taken.push([start, start + length]);
      }
    }
    ctx.restore();
  }

  #renderLegend() {
    const { title, hint, unit } = this.#options;
    const seconds = this.#plot?.data[0] ?? [];
    const cursor = this.#plot?.cursor.idx;
    const index = cursor ?? seconds.length - 1;
    const reach = (this.#range[1] - this.#range[0]) / 100;
    const near = this.#marks.filter((mark) => Math.abs(mark.second - seconds[index]) <= reach);
    const event = near.find((mark) => mark.label) ?? near[0];
    const moment = [format.time(seconds[index] * 1000), event?.text].filter(Boolean).join(" · ");
    const entry = ({ label, values }, line) =>
      h(
        "li",
        h(
          "svg.swatch",
          { viewBox: "0 0 18 4", "aria-hidden": "true", "--colour": `var(${colour(line)})` },
          h("path", { d: "M0 2h18", "stroke-dasharray": dash(line).join(" ") || null }),
        ),
        label,
        h("b", unit(values[index])),
      );
    render(
      this.element,
      h("figcaption", h("h3", title), h("span.hint", cursor == null ? hint : moment)),
      this.#canvas,
      h("ul.legend", this.#lines.map(entry)),
    );
  }

  #moveCursor(event) {
    const seconds = this.#plot.data[0];
    const step = { ArrowLeft: -1, ArrowRight: 1 }[event.key];
    if (event.key === "Escape") this.#canvas.onblur();
    if (!step || event.altKey || !seconds.length) return;
    event.preventDefault();
    const wanted = (this.#plot.cursor.idx ?? seconds.length) + step * (event.shiftKey ? 10 : 1);
    const second = seconds[Math.max(0, Math.min(wanted, seconds.length - 1))];
    this.#plot.setCursor({ left: this.#plot.valToPos(second, "x"), top: 10 }, true, true);
  }
}

function powersOfTen(_plot, _axis, min, max) {
  const powers = [];
  for (let power = min; power > 0 && power <= max; power *= 10) powers.push(power);
  return powers;
}

/** Returns the indices of the values that have no neighbour. */
function isolated(values) {
  const has = (index) => values[index] != null;
  return [...values.keys()].filter((index) => has(index) && !has(index - 1) && !has(index + 1));
}
