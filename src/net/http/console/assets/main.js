// The console's frame: login, navigation, polling, and the state of the connection.
//
// The address's fragment names the view, as in `#data?table=0&key=a`. A view is a class:
//
// | Member | Purpose |
// | --- | --- |
// | `constructor(app)` | Runs once per login, so that no data passes from one user to the next. |
// | `needs` | The permission that the view needs, as a field of the session's `may`. |
// | `load()` | Fetches the view's data. It runs every second while the view is visible. |
// | `open(query)` | Optional. Runs when the address changes. |
// | `contents()` | Describes the view, or returns nothing before its data has arrived. |

import * as api from "./api.js";
import { h, render } from "./dom.js";
import * as format from "./format.js";
import { loginForm } from "./login.js";
import { Audit } from "./views/audit.js";
import { Data } from "./views/data.js";
import { Events } from "./views/events.js";
import { HEALTH_TONES, Overview } from "./views/overview.js";
import { Partitions } from "./views/partitions.js";
import { Workload } from "./views/workload.js";
import { banner, consoleAddress, empty, state } from "./widgets.js";

const POLL_INTERVAL_MS = 1000;
const VIEWS = {
  overview: Overview,
  partitions: Partitions,
  workload: Workload,
  data: Data,
  events: Events,
  audit: Audit,
};
const COMMANDS_NEEDED = { monitor: "INFO", browse: "SCAN", audit: "CLUSTER AUDIT" };

/** The state that the views share. */
const app = {
  /** The user, the permissions and the tables, or null before the login. */
  session: null,
  /** The cluster's latest summary, or null if the user may not monitor the cluster. */
  overview: null,
  /** The error of the latest poll. While it is set, everything on the page is out of date. */
  failure: null,
  draw,
};

let views = {};
let current = "overview";
/** The reason why the current view could not load. */
let viewError = null;
/** The login form's state, or null while the form is not shown. */
let login = null;
let isPaused = false;
let updatedAt = null;
let timer = null;
/** Counts polls, so that a slow poll cannot overwrite the result of a later one. */
let polls = 0;

addEventListener("hashchange", navigate);
document.addEventListener("visibilitychange", poll);
poll();

function startSession(session) {
  api.keepTicket(session.ticket);
  Object.assign(app, { session, overview: null, failure: null });
  views = Object.fromEntries(Object.entries(VIEWS).map(([name, View]) => [name, new View(app)]));
  login = null;
  navigate();
}

function showLogin(error) {
  api.forgetCredentials();
  Object.assign(app, { session: null, overview: null, failure: null });
  [views, login] = [{}, { error }];
  draw();
  document.querySelector("input").focus();
}

function logOut() {
  api.forgetCredentials();
  location.reload();
}

function navigate() {
  if (!app.session) return;
  const [name, query = ""] = location.hash.slice(1).split("?");
  const [previous, focused] = [current, document.activeElement];
  current = Object.hasOwn(VIEWS, name) ? name : app.session.may.monitor ? "overview" : "data";
  [viewError, isPaused] = [null, false];
  views[current].open?.(query);
  draw();
  if (current !== previous) scrollTo(0, 0);
  // The focused link or button may have disappeared with the previous view.
  if (!focused.isConnected) document.querySelector("nav [aria-current]").focus();
  poll();
}

/** Refreshes the page and schedules the next refresh. A hidden or paused page sends nothing. */
async function poll() {
  clearTimeout(timer);
  const [number, started] = [++polls, performance.now()];
  if (document.hidden || isPaused || login) return;

  const { session } = app;
  const view = views[current];
  // A refused view is not requested again, because each refusal is logged.
  const shouldLoad = view && isAllowed(view) && viewError?.status !== 403;
  const path = session?.may.monitor ? "overview" : "session";
  const [summary, loaded] = await Promise.allSettled([api.get(path), shouldLoad && view.load()]);
  if (number !== polls || login) return;

  const status = summary.reason?.status;
  if (status === 401) return showLogin(session && "Your login is no longer valid.");
  if (status === 403 && path === "overview") {
    [session.may.monitor, app.overview] = [false, null];
  } else if (summary.reason) {
    app.failure = summary.reason;
  } else if (!session) {
    return startSession(summary.value);
  } else {
    [app[path], app.failure, updatedAt] = [summary.value, null, Date.now()];
    if (shouldLoad) viewError = loaded.reason;
  }
  timer = setTimeout(poll, started + POLL_INTERVAL_MS - performance.now());
  draw();
}

function isAllowed(view) {
  return !view.needs || app.session.may[view.needs];
}

function togglePause() {
  isPaused = !isPaused;
  draw();
  poll();
}

function draw() {
  const [tone, word] = status();
  document.title = [word, app.session?.cluster, "Quorate"].filter(Boolean).join(" · ");
  render(
    document.getElementById("app"),
    h("header.top", h("div", brand(), app.session && [navigation(), sessionBar(tone, word)])),
    h(
      "main",
      { class: app.failure && "stale" },
      app.failure && staleBanner(),
      login && loginForm(login, startSession, draw),
      app.session && h("div.view", { key: current, id: current + "-view" }, viewContents()),
    ),
  );
}

/** Returns the tone and the word that the header and the tab's title show on every view. */
function status() {
  if (app.failure) return ["bad", "Disconnected"];
  if (isPaused) return ["info", `Paused at ${format.time(updatedAt)}`];
  const level = app.overview?.health.level;
  return level ? [HEALTH_TONES[level], format.capitalised(level)] : [];
}

function brand() {
  const logo = h("img", { src: "assets/icon.svg", alt: "", width: 22, height: 22 });
  return h("div.brand", logo, h("b", "Quorate"), h("span.muted", app.session?.cluster));
}

function navigation() {
  const link = (name) =>
    h(
      "a",
      { href: `#${name}`, "aria-current": name === current && "page" },
      format.capitalised(name),
    );
  return h("nav", { "aria-label": "Views" }, Object.keys(VIEWS).map(link));
}

function sessionBar(tone, word) {
  const { user, authenticated, node } = app.session;
  const who = authenticated ? `${user ?? "Token"} on node ${node}` : `Served by node ${node}`;
  const isRestricted = !Object.values(app.session.may).every(Boolean);
  return h(
    "div.session",
    h("span", { id: "status", role: "status" }, word && state(tone, word)),
    h("span.muted.optional", who),
    h("button", { id: "pause", onclick: togglePause }, isPaused ? "Resume" : "Pause"),
    authenticated && h("button", { id: "logout", onclick: logOut }, "Log out"),
    !authenticated && isRestricted && h("button", { onclick: () => showLogin() }, "Log in"),
  );
}

function staleBanner() {
  const { session, overview, failure: error } = app;
  if (!session) return banner("bad", { role: "alert" }, h("p", error.message));
  const others = overview?.nodes.filter((node) => node.id !== session.node) ?? [];
  const link = (node) => h("a", { href: consoleAddress(node) }, `Node ${node.id} (${node.http})`);
  const age = format.duration((Date.now() - updatedAt) / 1000);
  return banner(
    "bad",
    { key: "stale", id: "stale" },
    h("h2", { role: "alert" }, `Node ${session.node}, which serves this page, is not responding.`),
    h(
      "p",
      updatedAt && `Everything below dates from ${format.time(updatedAt)}, ${age} ago. `,
      "The page reconnects automatically.",
      error.status > 0 && ` The last error was: ${error.message}`,
    ),
    others.length > 0 && h("p.links", "Open the console of another node:", others.map(link)),
  );
}

function viewContents() {
  const view = views[current];
  const title = format.capitalised(current);
  if (!isAllowed(view) || viewError?.status === 403) {
    const reason = isAllowed(view)
      ? viewError.message
      : `It needs permission to run ${COMMANDS_NEEDED[view.needs]}.`;
    const refusal = `User ${app.session.user} may not see the ${title} view.`;
    const link = h("a", { href: "#data" }, "The Data view shows your keys.");
    return banner("info", { id: "refused" }, h("h1", refusal), h("p", reason, " ", link));
  }
  return [
    current !== "overview" && h("h1.unseen", title),
    viewError &&
      !app.failure &&
      banner("warn", { key: "error" }, h("p", `This view is not up to date. ${viewError.message}`)),
    describe(view) ?? empty(viewError ? "No data." : "Loading…"),
  ];
}

/** Keeps the frame updating if a view fails, as it can when the node is upgraded under the page. */
function describe(view) {
  try {
    return view.contents();
  } catch (error) {
    reportError(error);
    return banner("bad", {}, h("p", "This view cannot show the node's data. Reload the page."));
  }
}
