// The tree of series: loaded level by level as it is opened, with type, newest value and its age beside each series.

import { button, icon, make } from "../dom.js";
import { age, number } from "../formats.js";
import { table } from "../server.js";
import { lastNode, unquote } from "./paths.js";
import { SERIES_MAX, list, newestBelow, newestOf } from "./series.js";

export const LEVEL_MAX = 500; // nodes of a level per page
const byName = new Intl.Collator("en", { numeric: true }).compare;

const showError = (container, error) => container.append(make("p", { class: "wrong more" }, error.message));

const formatValue = ({ value }, type) =>
  value === null ? "" : type === "TEXT" ? value : number(type === "BOOLEAN" ? value : Number(value));

/** Creates the row of a series. Clicking it adds the series to the chart or removes it. */
function leaf(series, text, tree) {
  const value = make("span", { class: "value" });
  const when = make("span", { class: "age" });
  const row = make(
    "button",
    {
      type: "button",
      class: "row series",
      role: "treeitem",
      tabIndex: -1,
      title: series.path,
      data: { path: series.path },
      "aria-selected": String(tree.colors.has(series.path)),
      style: { "--mark": tree.colors.get(series.path) ?? "transparent" },
      on: { click: () => tree.pick(series.path) },
    },
    make("span", { class: "mark" }),
    make("span", { class: "name" }, text),
    make("span", { class: "type" }, series.type.toLowerCase()),
    value,
    when,
  );
  row.showNewest = (point) => {
    value.textContent = point ? formatValue(point, series.type) : "";
    when.textContent = point ? age(point.time) : "no points";
  };
  return row;
}

export class Tree {
  /** Creates the tree. `pick(path)` receives a clicked series, or a pattern for all series of a device. */
  constructor(parent, pick) {
    Object.assign(this, { parent, pick, colors: new Map() });
    parent.addEventListener("keydown", (event) => this.onKeyDown(event));
  }

  /** Shows the tree from its root, and returns whether it has any nodes. */
  async open() {
    this.parent.replaceChildren();
    const count = await this.openNode("root", this.parent);
    const first = this.parent.querySelector(".row");
    if (first) first.tabIndex = 0;
    if (count === 1) first.click();
    return count > 0;
  }

  async openNode(path, container, offset = 0) {
    const children = await table(`SHOW CHILD PATHS ${path} LIMIT ${LEVEL_MAX + 1} OFFSET ${offset}`, LEVEL_MAX);
    children.sort((child, other) => byName(child.ChildPaths, other.ChildPaths));
    const inner = children.filter((child) => child.NodeTypes !== "TIMESERIES");
    container.append(...inner.map((child) => this.branch(child.ChildPaths)));
    const count = children.length - inner.length;
    if (count) await this.openSeries(path, container, count, container.querySelectorAll(":scope > .series").length);
    if (children.more) {
      const next = () => {
        more.remove();
        this.openNode(path, container, offset + LEVEL_MAX).catch((error) => showError(container, error));
      };
      const more = button("More", next, { class: "more", title: "Or type part of a name in the search field" });
      container.append(more);
    }
    return children.length;
  }

  async openSeries(device, container, limit, offset) {
    const series = await list(`${device}.*`, { limit, offset });
    series.sort((entry, other) => byName(entry.path, other.path));
    const rows = series.map((entry) => leaf(entry, unquote(lastNode(entry.path)), this));
    const all = !offset && !series.more && rows.length > 1 && rows.length <= SERIES_MAX;
    if (all) container.append(button(`Draw all ${rows.length}`, () => this.pick(`${device}.*`), { class: "link all" }));
    container.append(...rows);
    if (offset) return this.refresh(rows);
    const points = await newestBelow(device, LEVEL_MAX);
    for (const row of rows) row.showNewest(points.get(row.dataset.path));
  }

  branch(path) {
    const below = make("div", { role: "group", class: "below", hidden: true });
    const row = make(
      "button",
      {
        type: "button",
        class: "row",
        role: "treeitem",
        tabIndex: -1,
        title: path,
        data: { path },
        "aria-expanded": "false",
      },
      icon("open"),
      make("span", { class: "name" }, unquote(lastNode(path))),
    );
    row.addEventListener("click", async () => {
      const opens = below.hidden;
      row.setAttribute("aria-expanded", String(opens));
      below.hidden = !opens;
      if (!opens || below.childElementCount) return;
      row.classList.add("busy");
      try {
        const count = await this.openNode(path, below);
        if (!count) below.append(make("p", { class: "soft more" }, "no series"));
        else if (count === 1) below.querySelector('.row[aria-expanded="false"]')?.click();
      } catch (error) {
        showError(below, error);
      }
      row.classList.remove("busy");
    });
    return make("div", { class: "branch" }, row, below);
  }

  /** Shows search results as a flat list. */
  showFound(series) {
    const rows = series.map((entry) => leaf(entry, entry.path.replace(/^root\./, ""), this));
    for (const row of rows) row.classList.add("found");
    this.parent.append(...rows);
    if (rows.length && !this.parent.querySelector('.row[tabindex="0"]')) rows[0].tabIndex = 0;
    return this.refresh(rows);
  }

  /** Fetches the newest points of the visible series. */
  async refresh(selectedRows) {
    const rows = selectedRows ?? this.visible().filter((row) => row.classList.contains("series"));
    if (!rows.length) return;
    const points = await newestOf(rows.map((row) => row.dataset.path));
    for (const row of rows) row.showNewest(points.get(row.dataset.path));
  }

  visible() {
    const frame = this.parent.getBoundingClientRect();
    return this.rows().filter((row) => {
      const { top, bottom } = row.getBoundingClientRect();
      return bottom > frame.top && top < frame.bottom;
    });
  }

  rows() {
    return [...this.parent.querySelectorAll(".row")].filter((row) => row.offsetParent !== null);
  }

  /** Marks the charted series with their `colors`, which are keyed by path. */
  mark(colors) {
    this.colors = colors;
    for (const row of this.parent.querySelectorAll(".series")) {
      const color = colors.get(row.dataset.path);
      row.setAttribute("aria-selected", String(colors.has(row.dataset.path)));
      row.style.setProperty("--mark", color ?? "transparent");
    }
  }

  onKeyDown(event) {
    const rows = this.rows();
    const index = rows.indexOf(document.activeElement);
    if (index < 0) return;
    const row = rows[index];
    const opened = row.getAttribute("aria-expanded");
    const to = { ArrowDown: rows[index + 1], ArrowUp: rows[index - 1], Home: rows[0], End: rows.at(-1) }[event.key];
    if (event.key === "ArrowRight" && opened === "false") row.click();
    else if (event.key === "ArrowLeft" && opened === "true") row.click();
    else if (event.key === "ArrowLeft") focusOn(row, row.closest(".below")?.previousElementSibling);
    else if (to) focusOn(row, to);
    else return;
    event.preventDefault();
  }
}

function focusOn(row, next) {
  if (!next) return;
  row.tabIndex = -1;
  next.tabIndex = 0;
  next.focus();
}
