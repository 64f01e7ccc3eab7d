// What Explore shows, and its form in the URL.
//
// A selection has either `paths` of the tree, or a `table` with `fields` and `filters`, which are [column, value]
// pairs. Its other properties are the OPTIONS.

import { PERIODS } from "./increases.js";
import { HOUR, MINUTE, DAY } from "./ranges.js";

export const MODES = [
  ["devices", "Per device"],
  ["mean", "Fleet mean"],
  ["top", "Top N"],
  ["increase", "Increase"],
  ["silent", "Silent devices"],
];
export const DRAWINGS = { auto: "lines or steps", lines: "lines with gaps", steps: "steps that last" };
export const TOP_COUNTS = [3, 5, 10, 20, 50];
export const RANKINGS = {
  mean: { text: "highest mean", aggregate: "avg", order: "DESC" },
  max: { text: "highest value", aggregate: "max", order: "DESC" },
  lowest: { text: "lowest mean", aggregate: "avg", order: "ASC" },
  min: { text: "lowest value", aggregate: "min", order: "ASC" },
};
export const SILENCES = [MINUTE, 5 * MINUTE, 15 * MINUTE, HOUR, 6 * HOUR, DAY, 7 * DAY, 30 * DAY];

const oneOf = (choices) => (text) => choices.find((choice) => String(choice) === text);
const integerIn = (min, max) => (text) => (/^\d+$/.test(text) && text >= min && text <= max ? Number(text) : undefined);

// name -> [default, parser that returns undefined for invalid text]
const OPTIONS = {
  mode: [null, oneOf(MODES.map(([mode]) => mode))], // null: chosen by the number of devices
  page: [0, integerIn(0, 1e9)],
  by: [null, (text) => text], // the tag whose values each get a mean or an increase
  period: ["day", oneOf(Object.keys(PERIODS))],
  drawing: ["auto", oneOf(Object.keys(DRAWINGS))],
  count: [5, oneOf(TOP_COUNTS)],
  ranking: ["mean", oneOf(Object.keys(RANKINGS))],
  silence: [15 * MINUTE, oneOf(SILENCES)],
  until: ["now", oneOf(["now", "latest"])], // the end of the silence
};

function parseFilter(text) {
  try {
    const [column, value] = JSON.parse(text);
    return typeof column === "string" && (value === null || typeof value === "string") ? [[column, value]] : [];
  } catch {
    return []; // a damaged link; the builder shows which filters apply
  }
}

export function selectionOf(params) {
  const options = Object.entries(OPTIONS).map(([name, [fallback, parse]]) => [
    name,
    parse(params.get(name)) ?? fallback,
  ]);
  return {
    paths: params.getAll("s"),
    table: params.has("table") ? { database: params.get("database") ?? "", name: params.get("table") } : null,
    fields: params.getAll("field"),
    filters: params.getAll("where").flatMap(parseFilter),
    ...Object.fromEntries(options),
  };
}

export const NOTHING = selectionOf(new URLSearchParams());

export function paramsOf(selection) {
  const { paths, table, fields, filters } = selection;
  return new URLSearchParams([
    ...paths.map((path) => ["s", path]),
    ...(table ? Object.entries({ database: table.database, table: table.name }) : []),
    ...fields.map((field) => ["field", field]),
    ...filters.map((filter) => ["where", JSON.stringify(filter)]),
    ...Object.keys(OPTIONS)
      .filter((name) => selection[name] !== NOTHING[name])
      .map((name) => [name, selection[name]]),
  ]);
}

/** Returns a list without the item if it has it, and otherwise with it. */
export function toggled(list, item) {
  const others = list.filter((other) => JSON.stringify(other) !== JSON.stringify(item));
  return others.length < list.length ? others : [...list, item];
}
