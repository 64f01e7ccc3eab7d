// The selectable time ranges and their aggregation windows.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

export const RECENT_RANGES = [
  ["5m", "5 min", 5 * MINUTE],
  ["15m", "15 min", 15 * MINUTE],
  ["1h", "1 hour", HOUR],
  ["6h", "6 hours", 6 * HOUR],
  ["1d", "1 day", DAY],
  ["7d", "7 days", 7 * DAY],
  ["30d", "30 days", 30 * DAY],
  ["1y", "1 year", 365 * DAY],
];

const STEPS = [
  ...[1, 2, 5, 10, 20, 50, 100, 200, 500],
  ...[1, 2, 5, 10, 15, 30].map((count) => count * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((count) => count * MINUTE),
  ...[1, 2, 3, 4, 6, 8, 12].map((count) => count * HOUR),
  ...[1, 2, 4, 7, 14, 28].map((count) => count * DAY),
];

/** Returns a window width in ms that covers a span in at most `count` windows. Fixed steps keep borders stable. */
export const stepOf = (span, count) =>
  STEPS.find((step) => step * count >= span) ?? Math.ceil(span / count / DAY) * DAY;

/** Reads the range from the URL: { last: "1h" }, { from, to } in ms, { all: true }, or null if there is none. */
export function rangeOf(params) {
  if (params.has("all")) return { all: true };
  const [from, to] = [Number(params.get("from")), Number(params.get("to"))];
  if (from < to) return { from, to };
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
