// The application shell: tracks the login and shows the view that the URL names.

import { go, here } from "./address.js";
import { showCluster } from "./cluster/cluster.js";
import { button, fill, make } from "./dom.js";
import { showExplore } from "./explore/explore.js";
import { showLogin } from "./login.js";
import { showQuery } from "./query/query.js";
import { logout, user } from "./server.js";

const VIEWS = { explore: ["Explore", showExplore], query: ["Query", showQuery], cluster: ["Cluster", showCluster] };
const bar = document.getElementById("bar");
const view = document.getElementById("view");
let shown = null; // { name, leave(), follow(words) }

function tabs() {
  const links = Object.entries(VIEWS).map(([name, [title]], at) =>
    make("a", { href: `#${name}`, accessKey: String(at + 1), data: { view: name }, on: { click: stay } }, title),
  );
  return make("nav", { "aria-label": "Views" }, links);
}

/** Ignores a click on the tab of the current view. */
const stay = (event) => event.currentTarget.dataset.view === shown?.name && event.preventDefault();

function showBar() {
  fill(
    bar,
    make(
      "a",
      { class: "brand", href: "#explore", "aria-label": "IoTDB console" },
      make("img", { src: "icon.svg", alt: "" }),
      "IoTDB",
    ),
    tabs(),
    make("span", { class: "who", title: "logged in as" }, user()),
    button("Toggle dark mode", () => window.switchTheme(), { symbol: "moon", bare: true, class: "quiet" }),
    button("Log out", logout, { symbol: "out", bare: true, class: "quiet" }),
  );
  bar.hidden = false;
}

const last = {}; // the last URL parameters of each view, restored when the user returns to it

function follow() {
  if (user() === null) return;
  const { view: asked, words } = here();
  const name = asked in VIEWS ? asked : "explore";
  if (shown?.name === name) {
    shown.follow?.(words);
    return;
  }
  shown?.leave?.();
  if (!words.toString() && last[name]) {
    go(name, last[name], false);
    return show(name, here().words);
  }
  show(name, words);
}

function show(name, words) {
  for (const link of bar.querySelectorAll("nav a")) {
    if (link.dataset.view === name) link.setAttribute("aria-current", "page");
    else link.removeAttribute("aria-current");
  }
  document.title = `${VIEWS[name][0]} · IoTDB`;
  view.className = name;
  const showing = { name };
  shown = showing;
  Object.assign(
    showing,
    VIEWS[name][1](view, words, (now, step) => {
      last[name] = now;
      if (shown === showing) go(name, now, step);
    }),
  );
}

function begin() {
  shown?.leave?.();
  shown = null;
  if (user() === null) {
    bar.hidden = true;
    view.className = "";
    showLogin(view, begin);
    return;
  }
  showBar();
  follow();
}

addEventListener("popstate", follow);
addEventListener("logout", begin);
begin();
