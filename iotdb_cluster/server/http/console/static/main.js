// The application shell: tracks the login and shows the view that the URL names.

import { currentLocation, go } from "./address.js";
import { showAlerts } from "./alerts/alerts.js";
import { showClients } from "./clients.js";
import { showCluster } from "./cluster/cluster.js";
import { button, dropDown, fill, make, note, refill } from "./dom.js";
import { showExplore } from "./explore/explore.js";
import { keepCurrent } from "./freshness.js";
import { showLogin, showTlsRequired } from "./login.js";
import { showMqtt } from "./mqtt/mqtt.js";
import { showQuery } from "./query/query.js";
import { showReplication } from "./replication.js";
import { showScreens } from "./screens/screens.js";
import { showWall } from "./screens/wall.js";
import { forgetLogin, isAdministrator, loginRules, mayMaintain, refreshAccount, user } from "./server.js";
import { showUndo } from "./undo.js";
import { BROWSER_ZONE, isZone, rememberZone, timeZone, useZone } from "./zone.js";

const VIEWS = {
  explore: ["Explore", showExplore],
  query: ["Query", showQuery],
  alerts: ["Alerts", showAlerts],
  screens: ["Screens", showScreens],
  cluster: ["Cluster", showCluster],
  clients: ["Clients", showClients],
  mqtt: ["MQTT", showMqtt],
  replication: ["Links", showReplication],
  undo: ["Undo", showUndo],
};
const OPEN_VIEWS = ["explore", "query", "alerts", "screens"]; // the others need MAINTAIN, and Undo the administrator
const WALL = "screen"; // the view of a screen's link, which has no login and no bar
const isWall = currentLocation().view === WALL;
const ACCOUNT_POLL_MS = 30_000;
const RETRY_MS = 5_000;
const bar = document.getElementById("bar");
const view = document.getElementById("view");
const zoneChoice = make("span", { class: "zone", title: "times are shown and read in this zone" });
let activeView = null; // { name, leave(), follow(params), zoneChanged() }
let stopAccountPolls = null;

function tabs() {
  const links = Object.entries(VIEWS).map(([name, [title]], index) =>
    make(
      "a",
      { href: `#${name}`, accessKey: String(index + 1), data: { view: name }, on: { click: ignoreActiveTab } },
      title,
    ),
  );
  return make("nav", { "aria-label": "Views" }, links);
}

/** Ignores a click on the tab of the current view. */
const ignoreActiveTab = (event) => event.currentTarget.dataset.view === activeView?.name && event.preventDefault();

function hideForbiddenTabs() {
  const mayOpen = (name) => (name === "undo" ? isAdministrator() : OPEN_VIEWS.includes(name) || mayMaintain());
  for (const link of bar.querySelectorAll("nav a")) link.hidden = !mayOpen(link.dataset.view);
}

/** Loads the page again without its fragment, so that the next user finds no selection or cached name. */
function logout() {
  forgetLogin();
  location.replace(location.pathname);
}

function showZones() {
  const names = new Set([BROWSER_ZONE, "UTC", ...Intl.supportedValuesOf("timeZone"), timeZone()]);
  const choices = [...names].map((name) => [name, name]);
  refill(zoneChoice, dropDown("Console zone", choices, timeZone(), chooseZone));
}

/** Switches to a zone. A view that cannot adapt is closed, so that no time of the previous zone stays visible. */
function switchZone(name) {
  useZone(name);
  if (activeView?.zoneChanged) return activeView.zoneChanged();
  activeView?.leave?.();
  activeView = null;
}

function chooseZone(name) {
  switchZone(name);
  rememberZone();
  const { view: current, params } = currentLocation();
  go(current, params, false);
  if (!activeView) route();
}

/** Applies the zone of a link to this tab, without changing the user's default. */
function followZone(name) {
  if (name === null || name === timeZone()) return;
  if (!isZone(name)) return note(`The link has the unknown time zone ${name}. Times are in ${timeZone()}.`, true);
  switchZone(name);
  showZones();
  note(`Times are now in ${name}, the zone of this link.`);
}

function showBar() {
  showZones();
  fill(
    bar,
    make(
      "a",
      { class: "brand", href: "#explore", "aria-label": "IoTDB console" },
      make("img", { src: "icon.svg", alt: "" }),
      "IoTDB",
    ),
    tabs(),
    zoneChoice,
    make("span", { class: "who", title: "logged in as" }, user()),
    button("Toggle dark mode", () => window.switchTheme(), { symbol: "moon", bare: true, class: "quiet" }),
    button("Log out", logout, { symbol: "out", bare: true, class: "quiet" }),
  );
  hideForbiddenTabs();
  bar.hidden = false;
}

let lastParams = {}; // the last URL parameters of each view, restored when the user returns to it

function route() {
  if (isWall || currentLocation().view === WALL) return location.reload(); // nothing of a login or a token may remain
  if (user() === null || bar.hidden) return;
  const { view: requested, params, zone } = currentLocation();
  followZone(zone);
  const name = Object.hasOwn(VIEWS, requested) ? requested : "explore";
  if (activeView?.name === name) {
    activeView.follow?.(params);
    return;
  }
  activeView?.leave?.();
  if (!params.toString() && lastParams[name]) {
    go(name, lastParams[name], false);
    return show(name, currentLocation().params);
  }
  // Query starts in the database that is being explored.
  if (name === "query" && !params.toString() && lastParams.explore?.has("database"))
    params.set("database", lastParams.explore.get("database"));
  show(name, params);
}

function show(name, params) {
  for (const link of bar.querySelectorAll("nav a")) {
    if (link.dataset.view === name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${VIEWS[name][0]} · IoTDB`;
  view.className = name;
  const newView = { name };
  activeView = newView;
  Object.assign(
    newView,
    VIEWS[name][1](view, params, (newParams, push) => {
      lastParams[name] = newParams;
      if (activeView === newView) go(name, newParams, push);
    }),
  );
}

function enter() {
  showBar();
  route();
  stopAccountPolls = keepCurrent(
    (signal) => refreshAccount(signal).then(hideForbiddenTabs),
    () => ACCOUNT_POLL_MS,
  );
}

function enterWall() {
  const { params, zone } = currentLocation();
  if (isZone(zone)) useZone(zone);
  showWall(view, params.get("token") ?? "");
}

/** Shows the login page or the views, once the node has said that this connection may carry a password. */
async function begin() {
  stopAccountPolls?.();
  activeView?.leave?.();
  activeView = null;
  lastParams = {};
  bar.hidden = true;
  fill(view).className = "";
  let rules;
  try {
    rules = await loginRules();
  } catch (error) {
    fill(view, make("p", { class: "wrong", role: "alert" }, `${error.message}: the page will resume automatically`));
    setTimeout(begin, RETRY_MS);
    return;
  }
  if (!rules.accepts_passwords) showTlsRequired(view, rules);
  else if (isWall) enterWall();
  else if (user() === null) showLogin(view, enter);
  else enter();
}

addEventListener("popstate", route);
addEventListener("logout", begin);
begin();
