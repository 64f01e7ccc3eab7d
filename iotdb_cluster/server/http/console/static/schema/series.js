// Reads the series of the tree model, with their types, units and newest points.

import { isNumeric, readable } from "../formats.js";
import { futureStart } from "../present.js";
import { perMs, records, rows, scalar, toMs, toTimestamp } from "../server.js";
import { listing } from "./listing.js";
import { belowRoot } from "./paths.js";
import { quoteString } from "./tables.js";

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

/** Returns the listing of the series that match a pattern, as { path, type, unit }. */
export function listSeries(pattern, { containing, signal } = {}) {
  const series = `TIMESERIES ${pattern}${containing ? ` WHERE TIMESERIES CONTAINS ${quoteString(containing)}` : ""}`;
  const fetchSeries = async (limit, offset) =>
    (await records(`SHOW ${series} LIMIT ${limit} OFFSET ${offset}`, limit, signal)).map((row) => ({
      path: row.Timeseries,
      type: row.DataType,
      unit: unitOf(row),
    }));
  return listing(
    fetchSeries,
    () => scalar(`COUNT ${series}`, signal),
    ({ path }) => path,
  );
}

/** Fetches the newest points of series, except those dated in the future, as path -> { time, value }. */
export async function newestOf(paths, signal) {
  const unitsPerMs = await perMs();
  const operands = paths.map(belowRoot).join(", ");
  const sql = `SELECT LAST ${operands} FROM root WHERE time < ${toTimestamp(futureStart(), unitsPerMs)}`;
  return newestIn(await rows(sql, paths.length, signal), unitsPerMs);
}

/** Converts the result of SELECT LAST to path -> { time, value }. */
export function newestIn({ times, columns }, unitsPerMs) {
  const [names = [], values, types] = columns;
  const valueAt = (row) =>
    types[row] === "INT64"
      ? BigInt(values[row])
      : isNumeric(types[row])
        ? Number(values[row])
        : readable(values[row], types[row], unitsPerMs);
  return new Map(names.map((path, row) => [path, { time: toMs(times[row], unitsPerMs), value: valueAt(row) }]));
}
