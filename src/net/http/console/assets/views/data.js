// The Data view: a search for keys by prefix, the contents of one key, the table's search indexes,
// and a command prompt.
//
// The address holds the table and the open key, so that other views can link to a key. Keys are
// read on request and after each command, never periodically.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, empty, keyAddress, meter, table, untrusted, untrustedBlock } from "../widgets.js";
import { Prompt } from "./prompt.js";

/** The most keys or rows that a list holds. */
const ROWS_MAX = 5000;

/** The most pages that one search reads while it finds nothing. */
const EMPTY_PAGES_MAX = 20;

/** The unit of a key's length, by type. */
const UNITS = {
  string: "byte",
  hash: "field",
  list: "element",
  set: "member",
  zset: "member",
  siblings: "sibling",
  "ReJSON-RL": "byte",
};

/** The classes of the columns whose cells are short. */
const NARROW_COLUMNS = { index: "number muted", score: "number", id: "muted", field: "", property: "" };

export class Data {
  #app;
  #prompt;
  #table = 0;
  #prefix = "";
  /** The search's results: `{ rows, cursor, error, isLoading }`. */
  #keys = null;
  /** The open key, in the same form, with its `id` and the latest `page`. */
  #key = null;
  #indexes = [];

  constructor(app) {
    this.#app = app;
    this.#prompt = new Prompt(app, () => this.#refresh());
  }

  open(query) {
    const wanted = Number(query.match(/(?:^|&)table=(\d+)/)?.[1] ?? this.#table);
    const exists = this.#app.session.tables.some(({ index }) => index === wanted);
    // The name stays percent-encoded, because it need not be UTF-8.
    const id = query.match(/(?:^|&)key=([^&#]*)/)?.[1];
    const isNewTable = exists && wanted !== this.#table;
    if (isNewTable) this.#table = wanted;
    if (isNewTable || !this.#keys || id === undefined) this.#search();
    this.#readIndexes();
    this.#key = null;
    if (id === undefined) return;
    this.#read(id).then(() => document.getElementById("key")?.focus());
  }

  load() {}

  contents() {
    return [
      h("div.columns.browser", this.#keyList(), this.#keyDetails()),
      this.#indexes.length > 0 && this.#indexList(),
      this.#prompt.contents(this.#table),
    ];
  }

  /** Reads both lists again. Each stays on the page until its replacement has arrived. */
  #refresh() {
    this.#readIndexes();
    for (const list of [this.#keys, this.#key].filter(Boolean)) {
      const fresh = { id: list.id, path: list.path, rows: [] };
      this.#loadMore(fresh).then(() => {
        if (this.#keys === list) this.#keys = fresh;
        if (this.#key === list) this.#key = fresh;
        this.#app.draw();
      });
    }
  }

  /** Reads the table's indexes. The list of keys shows any error, so this one stays empty. */
  async #readIndexes() {
    const table = this.#table;
    const page = await api.get(`indexes?table=${table}`, api.COMMAND_TIMEOUT_MS).catch(() => null);
    if (table === this.#table) this.#indexes = page?.indexes ?? [];
    this.#app.draw();
  }

  #indexList() {
    return card(
      { title: "Search indexes", tools: h("button", { onclick: () => this.#readIndexes() }, "Reload") },
      table(this.#indexes, [
        ["Index", "fill", (index) => untrusted(index.name.text)],
        ["Documents", "number", (index) => format.count(index.documents)],
        ["Rejected", "number optional", (index) => format.count(index.failures)],
        ["Size", "number", (index) => format.bytes(index.bytes)],
        ["Built", "number", (index) => meter(index.progress, format.percent(index.progress))],
      ]),
    );
  }

  #search() {
    if (!this.#app.session?.may.browse) return;
    const query = `table=${this.#table}&prefix=${encodeURIComponent(this.#prefix.toWellFormed())}`;
    this.#keys = { path: `keys?${query}`, rows: [] };
    this.#loadMore(this.#keys);
  }

  #read(id) {
    this.#key = { id, path: `key?table=${this.#table}&key=${id}`, rows: [] };
    return this.#loadMore(this.#key);
  }

  /** Appends the next page that is not empty to `list`. */
  async #loadMore(list) {
    if (list.isLoading) return;
    Object.assign(list, { isLoading: true, error: null });
    try {
      for (let pages = 0; pages < EMPTY_PAGES_MAX; pages++) {
        const cursor = list.cursor ? `&cursor=${encodeURIComponent(list.cursor)}` : "";
        const page = await api.get(list.path + cursor, api.COMMAND_TIMEOUT_MS);
        const readAt = Date.now();
        const rows = page.rows ?? page.keys.map((key) => ({ ...key, readAt }));
        Object.assign(list, { page, readAt, cursor: page.cursor, rows: list.rows.concat(rows) });
        if (rows.length || !list.cursor) break;
      }
    } catch (error) {
      list.error = error;
    }
    list.isLoading = false;
    this.#app.draw();
  }

  /** Describes the end of a list: its length, and a button if there is more. */
  #listFooter(list, summary) {
    const isFull = list.rows.length >= ROWS_MAX;
    const status = list.error?.message ?? (list.isLoading ? "Loading…" : summary);
    const more = () => {
      this.#loadMore(list);
      this.#app.draw();
    };
    return h(
      "footer.controls",
      h("span", { role: "status", class: list.error && "bad" }, status),
      list.cursor && isFull && h("span", "The console shows no more."),
      list.cursor && !isFull && h("button", { onclick: more }, "Load more"),
    );
  }

  #keyList() {
    const { session, overview } = this.#app;
    const option = ({ index, name }) => {
      const keys = overview?.tables.find((table) => table.index === index)?.keys;
      const label = `${name ?? `Table ${index}`}${keys ? ` (${format.compact(keys)})` : ""}`;
      return h("option", { value: index, selected: index === this.#table }, label);
    };
    const onchange = (event) => (location.hash = `data?table=${event.target.value}`);
    const onsubmit = (event) => {
      event.preventDefault();
      this.#prefix = event.target.elements.prefix.value;
      this.#search();
      this.#app.draw();
    };
    const prefix = { id: "prefix", value: this.#prefix, placeholder: "Prefix", type: "search" };
    return card(
      { title: "Keys", hint: "Only those that you may read." },
      h(
        "form.body.controls",
        { role: "search", onsubmit },
        h("select", { id: "table", "aria-label": "Table", onchange }, session.tables.map(option)),
        h("input.mono", { ...prefix, "aria-label": "Prefix", autocapitalize: "none" }),
        h("button", "Search"),
      ),
      session.may.browse
        ? this.#keys && this.#keyTable()
        : empty(`User ${session.user} may not list keys. That needs permission to run SCAN.`),
    );
  }

  #keyTable() {
    const { rows, cursor } = this.#keys;
    const isOpen = (item) => item.key.id === this.#key?.id;
    // The list is one stop for the Tab key, and the arrow keys move within it.
    const stop = rows.find(isOpen) ?? rows[0];
    const link = (item) => {
      const [href, tabindex] = [keyAddress(this.#table, item.key.id), item === stop ? 0 : -1];
      const attributes = { href, tabindex, "aria-current": isOpen(item) && "true" };
      return h("a", { ...attributes, onkeydown: moveFocus }, untrusted(item.key.text));
    };
    const columns = [
      ["Key", "fill", link],
      ["Type", "", (item) => item.type && h("span.tag", item.type)],
      ["TTL", "number", (item) => timeToLive(item.ttl_ms, item.readAt) ?? format.UNKNOWN],
      ["Size", "number optional", (item) => format.bytes(item.bytes)],
    ];
    const row = (item) => ({ class: isOpen(item) && "selected" });
    const found = rows.length ? format.plural(rows.length, "key") : "No keys";
    return [
      rows.length > 0 && table(rows, columns, { row, isTall: true }),
      this.#listFooter(this.#keys, cursor ? `${found} so far.` : `${found} found.`),
    ];
  }

  #keyDetails() {
    const title = "Value";
    const list = this.#key;
    if (!list) return card({ title }, empty("Choose a key to see its value."));
    const region = (...contents) => h("div.body", { id: "key", tabindex: -1 }, contents);
    if (!list.page) {
      const problem = list.error?.status === 404 ? "The key does not exist." : list.error?.message;
      return card({ title }, region(empty(problem ?? "Loading…")));
    }

    const { key, type, ttl_ms, bytes, length, context, columns } = list.page;
    const fact = (name, value) => h("div", h("dt", name), h("dd", value));
    const size = length == null ? format.UNKNOWN : format.plural(length, UNITS[type] ?? "element");
    const column = (name, index) => [
      format.capitalised(name),
      NARROW_COLUMNS[name] ?? "prose",
      (row) => valueCell(row[index], name in NARROW_COLUMNS),
    ];
    return card(
      { title, tools: h("button", { onclick: () => this.#refresh() }, "Reload") },
      region(
        h("div.name", untrustedBlock(key.text)),
        h(
          "dl.facts",
          fact("Type", type),
          fact("Length", size),
          fact("Memory", format.bytes(bytes)),
          fact("TTL", timeToLive(ttl_ms, list.readAt) ?? "No expiry"),
        ),
      ),
      type === "siblings" && length > 1 && siblingsNote(context),
      table(list.rows, columns.map(column), { isTall: true }),
      (list.cursor || list.error) && this.#listFooter(list, "This is part of the value."),
    );
  }
}

/** Returns the time that remains of a TTL that was read at `readAt`, or null if there is none. */
function timeToLive(ttl_ms, readAt) {
  if (ttl_ms == null) return null;
  const remaining = ttl_ms - (Date.now() - readAt);
  return remaining > 0 ? format.duration(Math.ceil(remaining / 1000)) : "Expired";
}

function valueCell({ text, bytes, binary, truncated }, isNarrow) {
  if (isNarrow) return untrusted(truncated ? `${text}…` : text);
  const notes = [binary && "binary", truncated && `cut, ${format.bytes(bytes)} in all`];
  return [untrustedBlock(text), notes.map((note) => note && [h("span.tag", note), " "])];
}

function siblingsNote(context) {
  return h(
    "div.body",
    h("p", "Concurrent writes left several values. To replace them, pass this context to V.SET:"),
    untrustedBlock(context),
  );
}

function moveFocus(event) {
  const row = event.target.closest("tr");
  const next = { ArrowDown: row.nextSibling, ArrowUp: row.previousSibling }[event.key];
  if (!next) return;
  event.preventDefault();
  next.querySelector("a").focus();
}
