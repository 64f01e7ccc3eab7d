// Charts a query result, with a line for each value column and each combination of the key columns.
//
// A column is { name, type, cells }. `layout` is { time, keys, values }: one column and two lists of columns.

import { Chart } from "../chart/chart.js";
import { TIME_MAX, TIME_MIN, assemble, rangeAround } from "../chart/picture.js";
import { button, dropDown, fill, make, pager, refill } from "../dom.js";
import { byName, countOf, hasValue, isNumeric, isoDate, readable, tagText } from "../formats.js";
import { lastNode, unquote } from "../schema/paths.js";
import { isLabel } from "../schema/tables.js";
import { fileName, save } from "../save.js";
import { toMs } from "../server.js";
import { parseLocal } from "../zone.js";

const LINES_PER_PAGE = 50;
const TOGGLES_MAX = 24; // columns that get a button for each role
const KEY_CANDIDATES_MAX = 8; // each costs a pass over the rows

const isTime = ({ type }) => type === "TIMESTAMP" || type === "DATE";
const isText = ({ type }) => type === "TEXT" || type === "STRING";
const hasFractions = ({ cells }) => cells.some((cell) => typeof cell === "number" && !Number.isInteger(cell));
const canBeKey = (column) => !isSeries(column) && !isTime(column) && !hasFractions(column);
const isSeries = ({ name }) => /\broot\./.test(name);
const keyOf = (columns, row) =>
  JSON.stringify(columns.map(({ cells }) => (cells[row] === null ? null : String(cells[row]))));
const countDistinct = (columns) => new Set(columns[0].cells.map((_, row) => keyOf(columns, row))).size;

export const isChartable = (columns) =>
  columns.length > 1 && columns.some((column) => isTime(column) && column.cells.some(hasValue));

/** Returns the columns that name a device. `identifies(keys)` tests that no line would have a time twice. */
function deviceKeys(columns, catalog, identifies) {
  const entryOf = (column) => catalog.find(({ name }) => name === column.name.toLowerCase());
  const labels = columns.filter((column) => isText(column) && entryOf(column) && isLabel(entryOf(column)));
  const computed = columns.filter((column) => isText(column) && !isSeries(column) && !entryOf(column));
  // A tag that the query uses but does not return may be in a computed column, for example under an alias.
  const returned = labels.map((column) => entryOf(column).name);
  const lacksLabel = catalog.some((entry) => isLabel(entry) && entry.isMentioned && !returned.includes(entry.name));
  return labels.length && !lacksLabel && identifies(labels) ? labels : [...labels, ...computed];
}

/** Adds the columns that distinguish rows of the same time and keys, as the other keys of a GROUP BY do. */
function withGroupKeys(keys, columns, identifies) {
  if (identifies(keys)) return keys;
  const candidates = columns
    .filter((column) => !keys.includes(column) && canBeKey(column))
    .filter(({ cells }) => new Set(cells).size <= cells.length / 2)
    .sort((a, b) => isNumeric(a.type) - isNumeric(b.type))
    .slice(0, KEY_CANDIDATES_MAX);
  let extended = [...keys, ...candidates];
  if (!identifies(extended)) return keys;
  for (const candidate of candidates.reverse()) {
    const fewer = extended.filter((column) => column !== candidate);
    if (identifies(fewer)) extended = fewer;
  }
  return extended.length < columns.length ? extended : keys;
}

/** Guesses the layout. `catalog` has the columns of the queried tables. */
function guessLayout(columns, time, catalog) {
  const others = columns.filter((column) => column !== time);
  const identifies = (keys) => countDistinct([time, ...keys]) === time.cells.length;
  const device = others.find(({ name }) => name === "Device" || name === "Timeseries");
  const keys = withGroupKeys(device ? [device] : deviceKeys(others, catalog, identifies), others, identifies);
  const chosen = others.filter((column) => keys.includes(column));
  if (chosen.length === others.length && !device) chosen.pop();
  const rest = others.filter((column) => !chosen.includes(column));
  const numbers = rest.filter(({ type }) => isNumeric(type));
  return { time, keys: chosen, values: numbers.length ? numbers : rest };
}

/** Returns the series of a layout, each with its `column` and the indexes of its `rows`. */
function seriesOf({ time, keys, values }) {
  const groups = [...Map.groupBy(time.cells.keys(), (row) => keyOf(keys, row))].map(([key, rows]) => ({
    key,
    rows,
    name: JSON.parse(key).map(tagText).join(" · "),
  }));
  return groups
    .sort((a, b) => byName(a.name, b.name))
    .flatMap(({ key, rows, name }) =>
      values.map((column, index) => ({
        id: `${index} ${key}`,
        prefix: keys.length && values.length > 1 ? `${column.name}: ` : "",
        name: keys.length ? name : column.name,
        axis: axisOf(column),
        unit: "",
        type: column.type,
        isNumber: isNumeric(column.type),
        column,
        rows,
      })),
    );
}

/** Returns the name under which a column's lines share a scale: the measurement of a series, or else its own. */
function axisOf(column) {
  if (!isSeries(column)) return column.name;
  return /^count\(/i.test(column.name) ? "count" : unquote(lastNode(column.name.replace(/\)+$/, "")));
}

function pictureOf(seriesList, time, unitsPerMs) {
  const toTime = (cell) =>
    time.type === "DATE" ? parseLocal(`${isoDate(cell)}T00:00`) : toMs(cell, unitsPerMs);
  const times = time.cells.map((cell) => (cell === null ? NaN : toTime(cell)));
  const isDrawable = (ms) => ms >= TIME_MIN && ms <= TIME_MAX;
  const samples = seriesList.flatMap((series) =>
    series.rows
      .filter((row) => isDrawable(times[row]))
      .map((row) => ({ series, time: times[row], value: readable(series.column.cells[row], series.type, unitsPerMs) })),
  );
  const data = assemble(seriesList, samples);
  return {
    ...data,
    ...rangeAround(data.times[0] ?? 0, data.times.at(-1) ?? 0),
    step: 0,
    skipped: times.filter((ms) => !isDrawable(ms)).length,
  };
}

/** Returns the columns, with the strings of SELECT LAST as numbers. */
function prepare(columns) {
  const types = columns.find(({ name }) => name === "DataType");
  return columns.map((column) => {
    if (column.name !== "Value" || !types?.cells.some(isNumeric)) return column;
    const cells = column.cells.map((cell, row) => (isNumeric(types.cells[row]) ? cell : null));
    return { ...column, type: "DOUBLE", cells };
  });
}

/** Shows the chart with controls for its layout, and returns it. */
export function showChart(parent, resultColumns, catalog, unitsPerMs) {
  const columns = prepare(resultColumns);
  const timeColumns = columns.filter((column) => isTime(column) && column.cells.some(hasValue));
  const [controls, message] = [make("div", { class: "tools layout" }), make("p", { class: "message soft" })];
  let whole;
  const reset = button("Reset zoom", () => (chart.moveTo(whole), (reset.disabled = true)));
  const png = button("PNG", async () => save(fileName("chart", "png"), await chart.png()));
  const chart = new Chart({ zoomed: () => (reset.disabled = false) });
  fill(parent, controls, message, chart.elements);

  function toggles(label, layout, role, otherRole, candidates) {
    const toggle = (column) => {
      const chosen = candidates.filter((other) => layout[role].includes(other) !== (other === column));
      draw({ ...layout, [role]: chosen, [otherRole]: layout[otherRole].filter((other) => other !== column) });
    };
    const buttons = candidates
      .slice(0, TOGGLES_MAX)
      .map((column) =>
        button(column.name, () => toggle(column), {
          class: "chip",
          "aria-pressed": String(layout[role].includes(column)),
        }),
      );
    return (
      buttons.length > 0 &&
      make(
        "span",
        { class: "roles", role: "group", "aria-label": label },
        make("span", { class: "soft" }, label),
        buttons,
      )
    );
  }

  function draw(layout, page = 0) {
    const series = seriesOf(layout);
    const others = columns.filter((column) => column !== layout.time);
    whole = pictureOf(series.slice(page * LINES_PER_PAGE, (page + 1) * LINES_PER_PAGE), layout.time, unitsPerMs);
    reset.disabled = true;
    refill(
      controls,
      timeColumns.length > 1 &&
        dropDown(
          "Time column",
          timeColumns.map((column) => [column, column.name]),
          layout.time,
          (time) => draw(guessLayout(columns, time, catalog)),
        ),
      toggles("A line per", layout, "keys", "values", others.filter(canBeKey)),
      toggles(
        "Values",
        layout,
        "values",
        "keys",
        others.filter((column) => !layout.keys.includes(column)),
      ),
      make("span", { class: "gap" }),
      pager({ page, size: LINES_PER_PAGE, total: series.length }, (next) => draw(layout, next)),
      reset,
      png,
    );
    fill(
      message,
      whole.hasMerged && "Rows of one line with the same time are drawn as their mean and range. ",
      whole.hasNonFinite && "NaN and infinite values are not drawn. ",
      whole.skipped > 0 && `Not drawn: ${countOf(whole.skipped, "row")} without a time in the years 1000 to 9999.`,
    );
    chart.show(whole);
  }

  draw(guessLayout(columns, timeColumns.find(({ name }) => name.toLowerCase() === "time") ?? timeColumns[0], catalog));
  return chart;
}
