// The selectable time ranges and their aggregation windows.

const SECOND = 1000;
const MINUTE = 60 * SECOND;
export const HOUR = 60 * MINUTE;
const DAY = 24 * HOUR;

export const LASTS = [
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
  ...[1, 2, 5, 10, 15, 30].map((one) => one * SECOND),
  ...[1, 2, 5, 10, 15, 30].map((one) => one * MINUTE),
  ...[1, 2, 3, 4, 6, 8, 12].map((one) => one * HOUR),
  ...[1, 2, 4, 7, 14, 28].map((one) => one * DAY),
];

/** Returns a window width in ms that covers a span in at most `count` windows. Fixed steps keep borders stable. */
export const stepOf = (span, count) =>
  STEPS.find((step) => step * count >= span) ?? Math.ceil(span / count / DAY) * DAY;

/** Reads the range from the URL: { last: "1h" }, { from, to } in ms, { all: true }, or null if there is none. */
export function rangeOf(words) {
  if (words.has("all")) return { all: true };
  const [from, to] = [Number(words.get("from")), Number(words.get("to"))];
  if (from < to) return { from, to };
  return LASTS.some(([name]) => name === words.get("last")) ? { last: words.get("last") } : null;
}

export function writeRange(words, range) {
  if (range === null) return;
  if (range.all) words.set("all", "");
  else if (range.last) words.set("last", range.last);
  else {
    words.set("from", String(range.from));
    words.set("to", String(range.to));
  }
}
