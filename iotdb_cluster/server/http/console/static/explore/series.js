// Fetches and caches the type, unit and newest point of series.

import { belowRoot, isPattern } from "./paths.js";
import { perMs, rows, table, toMs } from "../server.js";

export const SERIES_MAX = 20; // in one chart
const NUMBERS = new Set(["INT32", "INT64", "FLOAT", "DOUBLE"]);
const seriesCache = new Map();
const points = new Map(); // path -> the newest point fetched so far

function unitOf(row) {
  for (const text of [row.Tags, row.Attributes]) {
    if (!text) continue;
    try {
      const entry = Object.entries(JSON.parse(text)).find(([key]) => /^units?$/i.test(key));
      if (entry) return String(entry[1]);
    } catch {
      // tags that are not JSON give no unit
    }
  }
  return "";
}

const seriesFromRow = (row) => ({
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
  const listed = await table(`SHOW TIMESERIES ${pattern}${where} LIMIT ${limit + 1} OFFSET ${offset}`, limit, signal);
  const series = listed.map(seriesFromRow);
  for (const entry of series) seriesCache.set(entry.path, entry);
  return Object.assign(series, { more: listed.more });
}

/** Resolves paths and patterns to at most SERIES_MAX series. `missing` has those that match nothing. */
export async function resolve(picked, signal) {
  const byPath = new Map();
  const missing = [];
  let more = false;
  for (const path of picked) {
    let matches = !isPattern(path) && seriesCache.has(path) ? [seriesCache.get(path)] : null;
    matches ??= await list(path, { limit: SERIES_MAX, signal });
    if (!matches.length) missing.push(path);
    more ||= Boolean(matches.more);
    for (const entry of matches) byPath.set(entry.path, entry);
  }
  const series = [...byPath.values()];
  return { series: series.slice(0, SERIES_MAX), missing, more: more || series.length > SERIES_MAX };
}

/** Fetches the newest points as path -> { time, value }. `operand` follows SELECT LAST. */
async function newest(operand, from, limit, signal) {
  const unitsPerMs = await perMs();
  const { times, columns } = await rows(`SELECT LAST ${operand} FROM ${from}`, limit, signal);
  const byPath = new Map(
    (columns[0] ?? []).map((path, row) => [path, { time: toMs(times[row], unitsPerMs), value: columns[1][row] }]),
  );
  for (const [path, point] of byPath) points.set(path, point);
  return byPath;
}

/** Returns the cached newest point of a series, or undefined if it has not been fetched. */
export const cachedNewest = (path) => points.get(path);

export const newestOf = (paths, signal) => newest(paths.map(belowRoot).join(", "), "root", paths.length, signal);

export const newestBelow = (device, limit, signal) => newest("*", device, limit, signal);
