// Shows a query result as a table that grows on scrolling, and as a chart if it has times and numbers.

import { button, fill, make } from "../dom.js";
import { Chart } from "../explore/chart.js";
import { Legend } from "../explore/legend.js";
import { exactMoment, isoMoment, many } from "../formats.js";
import { csv, named, save } from "../save.js";
import { perMs, toMs } from "../server.js";

const PART = 200; // rows that are added at a time
const COLUMNS_MAX = 100;
const NUMBERS = new Set(["INT32", "INT64", "FLOAT", "DOUBLE"]);
const isNumber = (value) => typeof value === "number" || typeof value === "bigint";

const cell = (value) =>
  value === null || value === undefined
    ? make("td", { class: "null" }, "null")
    : make("td", { class: isNumber(value) ? "number" : "" }, String(value));

function tableOf({ names, types, columns, times, ofTables }, per) {
  const cellOf = (value, type) =>
    ofTables && type === "TIMESTAMP" && isNumber(value)
      ? make("td", { class: "time" }, exactMoment(value, per))
      : cell(value);
  const shown = names.slice(0, COLUMNS_MAX);
  const heads = shown.map((name, at) =>
    make(
      "th",
      { class: NUMBERS.has(types?.[at]) ? "number" : "" },
      name,
      types?.[at] && make("small", {}, types[at].toLowerCase()),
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
  let at = 0;
  const grow = () => {
    const part = [];
    for (const stop = Math.min(rows, at + PART); at < stop; at++) {
      part.push(
        make(
          "tr",
          {},
          times && make("td", { class: "time" }, exactMoment(times[at], per)),
          shown.map((_, of) => cellOf(columns[of]?.[at], types?.[of])),
        ),
      );
    }
    body.append(...part);
    if (at >= rows) watching.disconnect();
  };
  const watching = new IntersectionObserver(([seen]) => seen.isIntersecting && grow(), {
    root: frame,
    rootMargin: "600px",
  });
  grow();
  if (at < rows) watching.observe(end);
  return frame;
}

function pictureOf({ names, types, columns }, times) {
  const lines = names.map((name, at) => ({
    series: { path: name, type: types?.[at] ?? "", isNumber: NUMBERS.has(types?.[at]), unit: "" },
    values: columns[at].map((value) => (value === null ? undefined : NUMBERS.has(types?.[at]) ? Number(value) : value)),
  }));
  const room = (times.at(-1) - times[0]) / 100 || 1000;
  return { from: times[0] - room, to: times.at(-1) + room, step: 0, raw: true, times, lines: lines.slice(0, 20) };
}

/** Shows a result. `again(limit)`, if given, repeats its query. Returns a function that closes the chart. */
export async function showAnswer(parent, found, { took, again, database }) {
  const per = await perMs();
  const times = found.times?.map((time) => toMs(time, per)) ?? null;
  const rows = times?.length ?? found.columns[0]?.length ?? 0;
  const place = make("div", { class: "place" });
  let chart = null;
  const asTable = button("Table", () => choose(false), { role: "tab" });
  const asChart = button("Chart", () => choose(true), { role: "tab" });
  const draws = times?.length > 1 && times[0] < times.at(-1) && found.types?.some((type) => NUMBERS.has(type));
  const asCsv = () =>
    save(
      named("query", "csv"),
      csv(
        [...(times ? ["Time"] : []), ...found.names],
        [...(times ? [found.times.map((time) => isoMoment(time, per))] : []), ...found.columns],
      ),
      "text/csv",
    );
  const more =
    found.more &&
    make(
      "span",
      { class: "soft" },
      "more rows are available: ",
      again && button("show 20,000", () => again(20_000), { class: "link" }),
      again ? "or export all with " : "export all with ",
      make("code", {}, `iotdb export ${database ? `--database ${database}` : "--dialect current"}`),
    );
  const wide =
    found.names.length > COLUMNS_MAX &&
    make("span", { class: "soft" }, `${COLUMNS_MAX} of ${many(found.names.length, "column")}; the CSV has all`);

  function choose(drawn) {
    asTable.setAttribute("aria-selected", String(!drawn));
    asChart.setAttribute("aria-selected", String(drawn));
    chart?.close();
    chart = null;
    if (drawn) draw();
    else fill(place, rows ? tableOf(found, per) : make("p", { class: "none soft" }, "No rows."));
  }

  function draw() {
    const picture = pictureOf(found, times);
    const [plot, list] = [make("div", { class: "plot" }), make("div", { class: "legend" })];
    fill(place, plot, list);
    const legend = new Legend(list, { toggle: (path) => (chart.toggle(path), legend.show(picture, chart.hidden)) });
    chart = new Chart(plot, {
      zoomed: (from, to) => chart.show({ ...picture, from, to }),
      pointed: (at) => legend.point(at),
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
      make("span", { class: "tabs", role: "tablist" }, asTable, draws && asChart),
      make("b", {}, many(rows, "row")),
      make("span", { class: "soft" }, took),
      more,
      wide,
      make("span", { class: "gap" }),
      rows > 0 && button("CSV", asCsv, { title: "save these rows" }),
    ),
    place,
  );
  choose(false);
  return () => chart?.close();
}
