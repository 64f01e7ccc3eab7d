// The selectable time ranges and their aggregation windows.

import { clampRange, rangeAround } from "../chart/picture.js";
import { futureStart } from "../present.js";

export const SECOND = 1000;
export const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
export const DAY = 24 * HOUR;
const YEAR = 365 * DAY;

export const RECENT_RANGES = [
  ["5m", "5 min", 5 * MINUTE],
  ["15m", "15 min", 15 * MINUTE],
  ["30m", "30 min", 30 * MINUTE],
  ["1h", "1 hour", HOUR],
  ["2h", "2 hours", 2 * HOUR],
  ["6h", "6 hours", 6 * HOUR],
  ["12h", "12 hours", 12 * HOUR],
  ["1d", "1 day", DAY],
  ["7d", "7 days", 7 * DAY],
  ["30d", "30 days", 30 * DAY],
  ["90d", "90 days", 90 * DAY],
  ["1y", "1 year", YEAR],
];

const STEPS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 15, 30].map((count) => count * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((count) => count * MINUTE),
  ...[1, 2, 3].map((count) => count * HOUR), // larger parts of a day would draw a daily cycle as a dense zigzag
  ...[1, 2, 4, 7, 14, 28].map((count) => count * DAY),
];

/** Returns a window width in ms that covers a span in at most `count` windows. Fixed steps keep borders stable. */
export const stepOf = (span, count) =>
  STEPS.find((step) => step * count >= span) ?? Math.ceil(span / count / DAY) * DAY;

/** Returns { from, to } of the range in RECENT_RANGES with this name. */
export function recentBounds(last) {
  const to = Date.now();
  return { from: to - RECENT_RANGES.find(([name]) => name === last)[2], to };
}

/**
 * Returns { first, last, hasOutliers } for the times of a source, or null if it has no points. Outliers are left out:
 * times in the future, and those in 1970 that are far from all others. They come from a wrong clock or unit.
 */
export async function mainExtent(source, signal) {
  const extentOf = async (bounds) => {
    const times = await source.extent(signal, bounds);
    return times.length ? { first: Math.min(...times), last: Math.max(...times) } : null;
  };
  const [whole, plausible] = [await extentOf(), { from: YEAR, to: futureStart() }];
  if (!whole || (whole.first >= plausible.from && whole.last < plausible.to)) return whole;
  const part = await extentOf(plausible);
  const hasOutliers = part && (whole.last >= plausible.to || part.last - part.first < (whole.last - whole.first) / 4);
  return hasOutliers ? { ...part, hasOutliers } : whole;
}

/** Chooses the initial range for a `mainExtent`: up to a day if the data is current, or else all of it. */
export function firstRange(extent) {
  if (!extent) return { last: "1h" };
  const [{ first, last, hasOutliers }, now] = [extent, Date.now()];
  const skewMax = Math.min(DAY, MINUTE + (now - first) / 10); // some device's clock is usually ahead
  if (last < now - HOUR || last > now + skewMax || first > now)
    return hasOutliers ? rangeAround(first, last) : { all: true };
  return { last: RECENT_RANGES.find(([, , span]) => span >= Math.min(DAY, now - first))[0] };
}

/** Reads the range from the URL: { last: "1h" }, { from, to } in ms, { all: true }, or null if there is none. */
export function rangeOf(params) {
  if (params.has("all")) return { all: true };
  const [from, to] = [Number(params.get("from")), Number(params.get("to"))];
  if (from < to) return clampRange({ from, to });
  return RECENT_RANGES.some(([name]) => name === params.get("last")) ? { last: params.get("last") } : null;
}

export function writeRange(params, range) {
  if (range === null) return;
  if (range.all) params.set("all", "");
  else if (range.last) params.set("last", range.last);
  else {
    params.set("from", String(range.from));
    params.set("to", String(range.to));
  }
}
