// The sidebar of Explore and Query: a search field above the schema of both models, or above the search results.

import { button, fill, icon, make } from "../dom.js";
import { keepCurrent } from "../freshness.js";
import { debounce } from "../ticking.js";
import { fixedListing } from "./listing.js";
import { addNavigation, appendPages, errorRow } from "./rows.js";
import { findSeries, isPath, searchSeries, searchTables, searchValues } from "./search.js";
import { databaseBranch } from "./table_nodes.js";
import { listDatabases } from "./tables.js";
import { appendLevel, showNewest } from "./tree_nodes.js";

const NEWEST_MS = 15_000;
const EMPTY_POLL_MS = 3_000;

async function browseTables(section, _, host, signal) {
  const databases = await listDatabases(signal);
  await appendPages(section, fixedListing(databases), (name) => databaseBranch(name, host, databases.length === 1));
}

async function browseTree(section, _, host) {
  await appendLevel(section, "root", host);
}

/** Returns the sections to show for a search text, as heading -> function that fills it. */
function sectionsFor(text) {
  if (!text) return { Tables: browseTables, Tree: browseTree };
  return isPath(text)
    ? { Tree: searchSeries }
    : { Tables: searchTables, Tree: searchSeries, "Tag values": searchValues };
}

export class Sidebar {
  /**
   * Creates the sidebar. `host` receives clicks in `onSeries(path)`, `onField(table, column)`,
   * `onValue(table, column, value)` and `onPreview(table)`. Its `isOpen(id)` selects the branches that
   * start expanded.
   */
  constructor(parent, host) {
    this.host = { ...host, isOpen: (id) => this.expanded.has(id) || host.isOpen(id) };
    this.expanded = new Set();
    this.colors = new Map();
    this.tree = make("div", { class: "tree", role: "tree", "aria-label": "Schema", "aria-multiselectable": "true" });
    this.status = make("p", { class: "summary soft", role: "status" });
    this.loadSoon = debounce(() => this.load());
    this.field = make("input", {
      type: "search",
      placeholder: "Search, or root.**.temperature",
      "aria-label": "Search tables and series",
      spellcheck: false,
      autocomplete: "off",
      on: { input: this.loadSoon, keydown: (event) => this.onKeyDown(event) },
    });
    const reload = button("Reload the schema", () => this.reload(), { symbol: "reload", bare: true, class: "quiet" });
    fill(parent, make("div", { class: "search" }, icon("search"), this.field, reload), this.status, this.tree);
    addNavigation(this.tree);

    // After a failure, the next poll fills these rows or reports the cause.
    const fillNewRows = debounce(() => this.refreshNewest(".series:has(.age:empty)").catch(() => {}));
    this.tree.addEventListener("scroll", fillNewRows);
    this.observer = new MutationObserver(() => {
      this.mark(this.colors);
      if (!this.tree.querySelector('.row[tabindex="0"]')) this.tree.querySelector(".row")?.setAttribute("tabindex", 0);
      fillNewRows();
    });
    this.observer.observe(this.tree, { childList: true, subtree: true });
    const isEmpty = () => !this.field.value && !this.tree.querySelector(".row");
    this.stopPolling = keepCurrent(
      (signal) => (isEmpty() ? this.load() : this.refreshNewest(".series", signal)),
      () => (isEmpty() ? EMPTY_POLL_MS : NEWEST_MS),
    );
  }

  close() {
    this.controller?.abort();
    this.loadSoon.cancel();
    this.observer.disconnect();
    this.stopPolling();
  }

  /** Loads the schema again, and keeps the expanded branches open. */
  reload() {
    this.expanded = new Set([...this.tree.querySelectorAll('[aria-expanded="true"]')].map((row) => row.dataset.path));
    return this.load();
  }

  async load() {
    this.controller?.abort();
    this.controller = new AbortController();
    const { signal } = this.controller;
    const text = this.field.value.trim();
    if (text) fill(this.status, "searching ...");
    fill(this.tree);
    const loads = Object.entries(sectionsFor(text)).map(([heading, append]) => {
      const section = this.tree.appendChild(make("div", { class: "model", role: "group", "aria-label": heading }));
      return append(section, text, this.host, signal).catch((error) => section.append(errorRow(error)));
    });
    const summary = (await Promise.all(loads)).filter(Boolean).join(", ");
    if (signal.aborted) return;
    fill(this.status, text ? summary || "No matches" : !this.tree.textContent && "No databases");
  }

  /** Fetches the newest points of the series that are scrolled into view. */
  async refreshNewest(selector, signal) {
    const frame = this.tree.getBoundingClientRect();
    const rows = [...this.tree.querySelectorAll(selector)].filter((row) => {
      const { top, bottom } = row.getBoundingClientRect();
      return bottom > frame.top && top < frame.bottom;
    });
    await showNewest(rows, signal);
  }

  /** Marks the selected rows. `colors` maps their ids to CSS colors. */
  mark(colors) {
    this.colors = colors;
    for (const row of this.tree.querySelectorAll(".leaf")) {
      row.setAttribute("aria-selected", String(colors.has(row.dataset.path)));
      row.style.setProperty("--mark", colors.get(row.dataset.path) ?? "transparent");
    }
  }

  onKeyDown(event) {
    const text = this.field.value.trim();
    if (event.key === "Escape" && text) {
      this.field.value = "";
      this.load();
    } else if (event.key === "Enter" && isPath(text)) {
      findSeries(text).then(
        ({ pattern }) => pattern && this.host.onSeries(pattern),
        (error) => fill(this.status, error.message),
      );
    } else if (event.key === "ArrowDown" || event.key === "Enter") this.tree.querySelector(".row")?.focus();
    else return;
    event.preventDefault();
  }
}
