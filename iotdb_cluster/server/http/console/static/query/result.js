// Shows a query result as a table that grows on scrolling, and as a chart if it has times and numbers.

import { button, fill, make } from "../dom.js";
import { Chart } from "../explore/chart.js";
import { Legend } from "../explore/legend.js";
import { countOf, formatTimestamp, isoTimestamp } from "../formats.js";
import { csv, fileName, save } from "../save.js";
import { perMs, toMs } from "../server.js";

const ROWS_PER_STEP = 200; // rows that are added at a time
const COLUMNS_MAX = 100;
const NUMBERS = new Set(["INT32", "INT64", "FLOAT", "DOUBLE"]);
const isNumber = (value) => typeof value === "number" || typeof value === "bigint";

const cell = (value) =>
  value === null || value === undefined
    ? make("td", { class: "null" }, "null")
    : make("td", { class: isNumber(value) ? "number" : "" }, String(value));

function tableOf({ names, types, columns, times, ofTables }, unitsPerMs) {
  const cellOf = (value, type) =>
    ofTables && type === "TIMESTAMP" && isNumber(value)
      ? make("td", { class: "time" }, formatTimestamp(value, unitsPerMs))
      : cell(value);
  const shown = names.slice(0, COLUMNS_MAX);
  const heads = shown.map((name, index) =>
    make(
      "th",
      { class: NUMBERS.has(types?.[index]) ? "number" : "" },
      name,
      types?.[index] && make("small", {}, types[index].toLowerCase()),
    ),
  );
  const body = make("tbody");
  const rows = times?.length ?? columns[0]?.length ?? 0;
  const end = make("div", { class: "end" });
  const frame = make(
    "div",
    { class: "rows", tabIndex: 0 },
    make("table", {}, make("thead", {}, make("tr", {}, times && make("th", {}, "Time"), heads)), body),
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
          times && make("td", { class: "time" }, formatTimestamp(times[index], unitsPerMs)),
          shown.map((_, column) => cellOf(columns[column]?.[index], types?.[column])),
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

function pictureOf({ names, types, columns }, times) {
  const lines = names.map((name, index) => ({
    series: { path: name, type: types?.[index] ?? "", isNumber: NUMBERS.has(types?.[index]), unit: "" },
    values: columns[index].map((value) =>
      value === null ? undefined : NUMBERS.has(types?.[index]) ? Number(value) : value,
    ),
  }));
  const margin = (times.at(-1) - times[0]) / 100 || 1000;
  return { from: times[0] - margin, to: times.at(-1) + margin, step: 0, raw: true, times, lines: lines.slice(0, 20) };
}

/** Shows a result. `again(limit)`, if given, repeats its query. Returns a function that closes the chart. */
export async function showResult(parent, result, { took, again, database }) {
  const unitsPerMs = await perMs();
  const times = result.times?.map((time) => toMs(time, unitsPerMs)) ?? null;
  const rows = times?.length ?? result.columns[0]?.length ?? 0;
  const container = make("div", { class: "place" });
  let chart = null;
  const asTable = button("Table", () => choose(false), { role: "tab" });
  const asChart = button("Chart", () => choose(true), { role: "tab" });
  const isChartable = times?.length > 1 && times[0] < times.at(-1) && result.types?.some((type) => NUMBERS.has(type));
  const asCsv = () =>
    save(
      fileName("query", "csv"),
      csv(
        [...(times ? ["Time"] : []), ...result.names],
        [...(times ? [result.times.map((time) => isoTimestamp(time, unitsPerMs))] : []), ...result.columns],
      ),
      "text/csv",
    );
  const more =
    result.more &&
    make(
      "span",
      { class: "soft" },
      "more rows are available: ",
      again && button("show 20,000", () => again(20_000), { class: "link" }),
      again ? "or export all with " : "export all with ",
      make("code", {}, `iotdb export ${database ? `--database ${database}` : "--dialect current"}`),
    );
  const wide =
    result.names.length > COLUMNS_MAX &&
    make("span", { class: "soft" }, `${COLUMNS_MAX} of ${countOf(result.names.length, "column")}; the CSV has all`);

  function choose(showChart) {
    asTable.setAttribute("aria-selected", String(!showChart));
    asChart.setAttribute("aria-selected", String(showChart));
    chart?.close();
    chart = null;
    if (showChart) draw();
    else fill(container, rows ? tableOf(result, unitsPerMs) : make("p", { class: "none soft" }, "No rows."));
  }

  function draw() {
    const picture = pictureOf(result, times);
    const [plot, list] = [make("div", { class: "plot" }), make("div", { class: "legend" })];
    fill(container, plot, list);
    const legend = new Legend(list, { toggle: (path) => (chart.toggle(path), legend.show(picture, chart.hidden)) });
    chart = new Chart(plot, {
      zoomed: (from, to) => chart.show({ ...picture, from, to }),
      pointed: (index) => legend.point(index),
    });
    plot.addEventListener("dblclick", () => chart.show(picture));
    chart.show(picture);
    legend.show(picture, chart.hidden);
  }

  fill(
    parent,
    make(
      "div",
      { class: "tools" },
      make("span", { class: "tabs", role: "tablist" }, asTable, isChartable && asChart),
      make("b", {}, countOf(rows, "row")),
      make("span", { class: "soft" }, took),
      more,
      wide,
      make("span", { class: "gap" }),
      rows > 0 && button("CSV", asCsv, { title: "save these rows" }),
    ),
    container,
  );
  choose(false);
  return () => chart?.close();
}
