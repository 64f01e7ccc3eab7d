// Shows a query result as a table that grows on scrolling, as a chart over time, or as a scatter plot.

import { button, fill, make } from "../dom.js";
import { countOf, isNumeric, isoTimestamp, number, readable } from "../formats.js";
import { csv, fileName, save } from "../save.js";
import { perMs } from "../server.js";
import { isChartable, showChart } from "./result_chart.js";
import { canScatter, showScatter } from "./result_scatter.js";
import { shellWord } from "../schema/tables.js";

export const [FIRST_ROWS, MORE_ROWS] = [1_000, 20_000];
const ROWS_PER_STEP = 200; // rows that are added at a time
const COLUMNS_MAX = 100;
const INCOMPLETE_CHART = "Only the first rows are charted. To see all data, group by longer periods or use Explore.";

/** Returns the columns of a result as { name, type, cells }, including the times of a tree query. */
export const columnsOf = ({ names, types, columns, times }) => [
  ...(times ? [{ name: "Time", type: "TIMESTAMP", cells: times }] : []),
  ...names.map((name, index) => ({ name, type: types?.[index] ?? "", cells: columns[index] ?? [] })),
];

const styleOf = ({ type }) => (isNumeric(type) ? "number" : type === "TIMESTAMP" ? "time" : "");

export function tableOf(columns, unitsPerMs) {
  const shown = columns.slice(0, COLUMNS_MAX);
  const cellOf = (column, row) =>
    column.cells[row] === null
      ? make("td", { class: `null ${styleOf(column)}` }, "null")
      : make("td", { class: styleOf(column) }, String(readable(column.cells[row], column.type, unitsPerMs)));
  const heads = shown.map((column) =>
    make(
      "th",
      { class: isNumeric(column.type) ? "number" : "" },
      column.name,
      make("small", {}, column.type.toLowerCase()),
    ),
  );
  const body = make("tbody");
  const rows = columns[0].cells.length;
  const end = make("div", { class: "end" });
  const frame = make(
    "div",
    { class: "rows", tabIndex: 0 },
    make("table", {}, make("thead", {}, make("tr", {}, heads)), body),
    end,
  );
  let index = 0;
  const grow = () => {
    const part = [];
    for (const stop = Math.min(rows, index + ROWS_PER_STEP); index < stop; index++) {
      part.push(
        make(
          "tr",
          {},
          shown.map((column) => cellOf(column, index)),
        ),
      );
    }
    body.append(...part);
    if (index >= rows) observer.disconnect();
  };
  const observer = new IntersectionObserver(([entry]) => entry.isIntersecting && grow(), {
    root: frame,
    rootMargin: "600px",
  });
  grow();
  if (index < rows) observer.observe(end);
  return frame;
}

/** Returns how many rows to request for a result in `parent`. A chart of only the first rows would lack devices. */
export const rowLimitOf = (parent) => ((parent.dataset.tab ?? "Table") === "Table" ? FIRST_ROWS : MORE_ROWS);

/**
 * Shows a result, and returns a function that closes its chart. `again(limit)`, if given, repeats the query.
 * `catalogColumns()` returns the columns of the queried tables. The tab that the user chose is kept in `parent`.
 */
export async function showResult(parent, result, { took, again, database, catalogColumns }) {
  const unitsPerMs = await perMs();
  const columns = columnsOf(result);
  const rows = columns[0]?.cells.length ?? 0;
  const hasChart = isChartable(columns);
  const catalog = hasChart ? await catalogColumns() : [];
  const container = make("div", { class: "place" });
  let chart = null;
  const tabNames = ["Table", hasChart && "Chart", canScatter(columns) && "Scatter"].filter(Boolean);
  const tabs = tabNames.map((tab) => button(tab, () => selectTab(tab), { role: "tab" }));
  const asCsv = () => {
    const cells = columns.map(({ type, cells }) => cells.map((cell) => readable(cell, type, unitsPerMs, isoTimestamp)));
    save(
      fileName("query", "csv"),
      csv(
        columns.map(({ name }) => name),
        cells,
      ),
      "text/csv",
    );
  };
  const more =
    result.more &&
    make(
      "span",
      { class: "soft" },
      "more rows are available: ",
      again && button(`show ${number(MORE_ROWS)}`, () => again(MORE_ROWS), { class: "link" }),
      again ? "or export all with " : "export all with ",
      make("code", {}, database ? `iotdb export --database ${shellWord(database)}` : "iotdb export"),
    );
  const wide =
    columns.length > COLUMNS_MAX &&
    make("span", { class: "soft" }, `${COLUMNS_MAX} of ${countOf(columns.length, "column")}; the CSV has all`);

  function selectTab(tab) {
    parent.dataset.tab = tab;
    draw();
    if (tab !== "Table" && result.more && again) again(MORE_ROWS);
  }

  function draw() {
    const shown = tabNames.includes(parent.dataset.tab) ? parent.dataset.tab : "Table";
    const isChart = shown !== "Table";
    tabs.forEach((tab, index) => tab.setAttribute("aria-selected", String(tabNames[index] === shown)));
    chart?.close();
    chart = isChart ? (shown === "Chart" ? showChart : showScatter)(container, columns, catalog, unitsPerMs) : null;
    if (isChart && result.more) container.prepend(make("p", { class: "message warn" }, INCOMPLETE_CHART));
    if (!isChart) fill(container, rows ? tableOf(columns, unitsPerMs) : make("p", { class: "none soft" }, "No rows."));
  }

  fill(
    parent,
    make(
      "div",
      { class: "tools" },
      make("span", { class: "tabs", role: "tablist" }, tabs),
      make("b", {}, countOf(rows, "row")),
      make("span", { class: "soft" }, took),
      more,
      wide,
      make("span", { class: "gap" }),
      rows > 0 && button("CSV", asCsv, { title: "save these rows" }),
    ),
    container,
  );
  draw();
  return () => chart?.close();
}
