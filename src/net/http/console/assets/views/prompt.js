// The Data view's command prompt. Each line runs as one command, with the user's permissions.

import * as api from "../api.js";
import { h } from "../dom.js";
import * as format from "../format.js";
import { card, visible } from "../widgets.js";

const HISTORY_MAX = 50;

/** Commands that run only after a confirmation. */
const DESTRUCTIVE = /^\s*["']?(flushall|flushdb|shutdown)\b/i;

export class Prompt {
  #app;
  #afterCommand;
  /** The commands so far, oldest first: `{ table, line, reply }`. */
  #history = [];
  /** The index of the command that the arrow keys recalled last. */
  #recalled = 0;
  #isRunning = false;

  constructor(app, afterCommand) {
    this.#app = app;
    this.#afterCommand = afterCommand;
  }

  contents(table) {
    const input = {
      id: "command",
      "aria-label": "Command",
      placeholder: "SET greeting hello",
      autocomplete: "off",
      autocapitalize: "none",
      spellcheck: "false",
      onkeydown: (event) => this.#recall(event),
    };
    const log = { id: "output", role: "log", tabindex: 0, "aria-label": "Replies" };
    return card(
      { title: "Prompt", hint: `Runs in table ${table}. The up arrow recalls earlier commands.` },
      this.#history.length > 0 && h("div.body.scroll.output", log, this.#history.map(exchange)),
      h(
        "form.body.controls",
        { onsubmit: (event) => this.#run(event, table) },
        h("input.mono", input),
        h("button.primary", "Run"),
      ),
    );
  }

  async #run(event, table) {
    event.preventDefault();
    const input = event.target.elements.command;
    const line = input.value.trim();
    // One command runs at a time, so that commands run in the order typed.
    if (!line || this.#isRunning) return;
    if (DESTRUCTIVE.test(line) && !confirm(`Run ${line} on ${this.#app.session.cluster}?`)) return;

    const entry = { table, line };
    this.#history = [...this.#history, entry].slice(-HISTORY_MAX);
    [input.value, this.#recalled, this.#isRunning] = ["", this.#history.length, true];
    this.#show();
    try {
      entry.reply = await api.post("command", { table, line });
    } catch ({ status, message }) {
      const mayHaveRun = status === 0 || status >= 500;
      entry.reply = {
        error: true,
        output: message + (mayHaveRun ? " The command may have run." : ""),
      };
    }
    this.#isRunning = false;
    this.#afterCommand();
    this.#show();
  }

  #show() {
    this.#app.draw();
    const output = document.getElementById("output");
    output?.scrollTo(0, output.scrollHeight);
    if (document.activeElement.id === "command") {
      document.activeElement.scrollIntoView({ block: "nearest" });
    }
  }

  #recall(event) {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    this.#recalled = Math.max(0, Math.min(this.#recalled + step, this.#history.length));
    event.target.value = this.#history[this.#recalled]?.line ?? "";
  }
}

function exchange({ table, line, reply }) {
  const took = reply?.took_us != null && h("span.hint", `  ${format.micros(reply.took_us)}`);
  return h(
    "div.exchange",
    h("pre", h("span.muted", `${table}> `), h("b", visible(line)), took),
    h("pre.reply", { class: reply?.error && "bad" }, reply ? visible(reply.output) : "…"),
    reply?.truncated && h("span.tag", "the rest of the reply is omitted"),
  );
}
