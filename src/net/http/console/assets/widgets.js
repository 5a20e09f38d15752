// The parts that several views share: cards, tables, banners, states and untrusted text.
//
// A tone is "good", "warn", "bad" or "info". Each has its own colour and its own icon.

import { h } from "./dom.js";
import * as format from "./format.js";

const CIRCLE = "M8 1.5a6.5 6.5 0 1 0 0 13a6.5 6.5 0 0 0 0-13";
const ICONS = {
  good: `${CIRCLE}M5.2 8.2l2 2 3.6-4`,
  warn: "M8 1.8l6.8 12H1.2zM8 6.4v3.2M8 11.7v.1",
  bad: "M5.3 1.5h5.4l3.8 3.8v5.4l-3.8 3.8H5.3l-3.8-3.8V5.3zM5.8 5.8l4.4 4.4M10.2 5.8l-4.4 4.4",
  info: `${CIRCLE}M8 7.5V11M8 5v.1`,
};

/** Characters that are invisible or reorder text, except for tabs and line ends. */
const INVISIBLE = /(?![\t\n]|\r\n)[\p{Cc}\p{Cf}\p{Zl}\p{Zp}]/gu;

export const icon = (tone) =>
  h(
    "svg.icon",
    { class: tone, viewBox: "0 0 16 16", "aria-hidden": "true" },
    h("path", { d: ICONS[tone] }),
  );

export const state = (tone, text) => h("span.state", { class: tone }, icon(tone), text);

export const banner = (tone, attributes, ...contents) =>
  h("div.banner", { class: tone, ...attributes }, icon(tone), h("div", contents));

export const card = ({ title, hint, tools }, ...contents) =>
  h(
    "section.card",
    { key: title, "aria-label": title },
    h("header", h("h2", title), h("span.hint", hint), tools),
    contents,
  );

export const empty = (...contents) => h("p.empty", contents);

/** Shows `text` beside a bar that is filled to `share`, from 0 to 1. */
export const meter = (share, text) =>
  h("span.meter", { "--fill": `${Math.min(100, Math.round(share * 100) || 0)}%` }, text);

/** Shows buttons of which one is chosen. `options` is a list of `[value, label]`. */
export const choices = (label, options, chosen, choose) =>
  h(
    "div.choices",
    { role: "group", "aria-label": label },
    options.map(([value, text]) =>
      h("button", { "aria-pressed": String(value === chosen), onclick: () => choose(value) }, text),
    ),
  );

/**
 * Shows one row for each item. A column is `[heading, classes, cell]`, where `cell` takes the item.
 *
 * | Class | Effect |
 * | --- | --- |
 * | `number` | Aligns to the right. |
 * | `fill` | Takes the remaining width, and cuts longer text. |
 * | `prose` | Takes the remaining width, and wraps longer text. |
 * | `optional` | Is omitted on a phone. |
 *
 * `row` returns a row's attributes. A table that `isTall` scrolls within its card. The rows of a
 * table that `isRanked` change places, so it stops updating while some of its text is selected.
 */
export function table(items, columns, { row = () => ({}), isTall, isRanked } = {}) {
  const heading = ([text, classes]) => h("th", { class: classes, scope: "col" }, text);
  const cells = (item) =>
    columns.map(([, classes, cell]) => h("td", { class: classes }, cell(item)));
  return h(
    "div.scroll",
    { class: isTall && "tall", "data-selectable": isRanked },
    h(
      "table",
      h("thead", h("tr", columns.map(heading))),
      h(
        "tbody",
        items.map((item) => h("tr", row(item), cells(item))),
      ),
    ),
  );
}

/** Replaces invisible characters with escapes such as `\u{202e}`. */
export const visible = (text) =>
  text.replace(INVISIBLE, (character) => `\\u{${character.codePointAt(0).toString(16)}}`);

/** Shows untrusted text on one line, which is cut to fit. */
export const untrusted = (text) =>
  h("span.bytes", { title: visible(text) }, text ? visible(text) : h("i.muted", "(empty)"));

/** Shows untrusted text in full. */
export const untrustedBlock = (text) =>
  h("span.bytes.whole", text ? visible(text) : h("i.muted", "(empty)"));

/** Returns the address of a key in the Data view. `id` is the percent-encoded name. */
export const keyAddress = (table, id) => `#data?table=${table}&key=${id}`;

/** Returns the address of the current view on another node's console. */
export const consoleAddress = (node) => `${location.protocol}//${node.http}/${location.hash}`;

/** Names the nodes that sent no data, and what the view therefore lacks. */
export const missingData = (nodes, consequence) =>
  nodes.length > 0 &&
  banner(
    "warn",
    { key: "missing", id: "missing" },
    h("p", h("b", `No data from ${format.nodeList(nodes)}. `), consequence),
  );
