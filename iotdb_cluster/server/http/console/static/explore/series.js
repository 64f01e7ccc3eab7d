// Fetches and caches the type, unit and newest point of series.

import { belowRoot, isPattern } from "./paths.js";
import { perMs, rows, table, toMs } from "../server.js";

export const SERIES_MAX = 20; // in one chart
const NUMBERS = new Set(["INT32", "INT64", "FLOAT", "DOUBLE"]);
const known = new Map();
const points = new Map(); // path -> the newest point fetched so far

function unitOf(row) {
  for (const text of [row.Tags, row.Attributes]) {
    if (!text) continue;
    try {
      const found = Object.entries(JSON.parse(text)).find(([key]) => /^units?$/i.test(key));
      if (found) return String(found[1]);
    } catch {
      // tags of another form have no unit
    }
  }
  return "";
}

const described = (row) => ({
  path: row.Timeseries,
  type: row.DataType,
  isNumber: NUMBERS.has(row.DataType),
  unit: unitOf(row),
});

/** Lists the series that match a pattern. The list's `more` property is true if it is truncated. */
export async function list(pattern, { limit, offset = 0, containing = "", signal } = {}) {
  const where = containing
    ? ` WHERE TIMESERIES CONTAINS '${containing.replaceAll("\\", "\\\\").replaceAll("'", "\\'")}'`
    : "";
  const found = await table(`SHOW TIMESERIES ${pattern}${where} LIMIT ${limit + 1} OFFSET ${offset}`, limit, signal);
  const series = found.map(described);
  for (const one of series) known.set(one.path, one);
  return Object.assign(series, { more: found.more });
}

/** Resolves paths and patterns to at most SERIES_MAX series. `missing` has those that match nothing. */
export async function resolve(picked, signal) {
  const found = new Map();
  const missing = [];
  let more = false;
  for (const path of picked) {
    let some = !isPattern(path) && known.has(path) ? [known.get(path)] : null;
    some ??= await list(path, { limit: SERIES_MAX, signal });
    if (!some.length) missing.push(path);
    more ||= Boolean(some.more);
    for (const one of some) found.set(one.path, one);
  }
  const series = [...found.values()];
  return { series: series.slice(0, SERIES_MAX), missing, more: more || series.length > SERIES_MAX };
}

/** Fetches the newest points as path -> { time, value }. `what` is the operand of SELECT LAST. */
async function newest(what, from, limit, signal) {
  const per = await perMs();
  const { times, columns } = await rows(`SELECT LAST ${what} FROM ${from}`, limit, signal);
  const found = new Map(
    (columns[0] ?? []).map((path, at) => [path, { time: toMs(times[at], per), value: columns[1][at] }]),
  );
  for (const [path, point] of found) points.set(path, point);
  return found;
}

/** Returns the cached newest point of a series, or undefined if it has not been fetched. */
export const lastTold = (path) => points.get(path);

export const newestOf = (paths, signal) => newest(paths.map(belowRoot).join(", "), "root", paths.length, signal);

export const newestBelow = (device, limit, signal) => newest("*", device, limit, signal);
