// Formats numbers, sizes and times for display.

import { occurrencesOf, offsetAt, timeZone, wallClock } from "./zone.js";

const decimalFormat = new Intl.NumberFormat("en-US", { maximumSignificantDigits: 6 });
const integerFormat = new Intl.NumberFormat("en-US", { maximumFractionDigits: 0 });
const UNITS = ["B", "kB", "MB", "GB", "TB", "PB"];

/** Formats a value with six significant digits, or in full if it is an integer. */
export function number(value) {
  if (typeof value === "bigint") return integerFormat.format(value);
  if (typeof value !== "number") return String(value);
  if (!Number.isFinite(value)) return String(value);
  const size = Math.abs(value);
  if (size >= 1e15 || (size < 1e-5 && size > 0)) return value.toExponential(4);
  return Number.isInteger(value) ? integerFormat.format(value) : decimalFormat.format(value);
}

/** Formats a number with a magnitude suffix: 12.5k, 3M. */
export function short(value) {
  const size = Math.abs(value);
  for (const [threshold, unit] of [
    [1e12, "T"],
    [1e9, "G"],
    [1e6, "M"],
    [1e4, "k"],
  ]) {
    if (size >= threshold) return `${+(value / (unit === "k" ? 1e3 : threshold)).toPrecision(3)}${unit}`;
  }
  return size && size < 1e-4 ? value.toExponential(1) : String(+value.toPrecision(4));
}

const THOUSANDS = [
  [1e12, "T"],
  [1e9, "G"],
  [1e6, "M"],
  [1e3, "k"],
  [1, ""],
];

/** Formats numeric axis ticks that are `step` apart, with enough digits to distinguish them. */
export function numberTicks(values, step) {
  const largest = Math.max(...values.map(Math.abs));
  if (largest >= 1e15 || step < 1e-12) return values.map(number);
  const [size, unit] = THOUSANDS.find(
    ([scale]) => scale === 1 || (largest >= Math.max(scale, 10_000) && step >= scale / 10),
  );
  const isWhole = (value) => Math.abs(value - Math.round(value)) < 1e-6;
  let digits = Math.max(0, -Math.floor(Math.log10(step / size) + 1e-9));
  while (digits < 12 && !isWhole((step / size) * 10 ** digits)) digits++;
  const text = new Intl.NumberFormat("en-US", { minimumFractionDigits: digits, maximumFractionDigits: digits });
  return values.map((value) => text.format(value / size) + (value ? unit : ""));
}

export function bytes(value) {
  let index = 0;
  for (; value >= 1000 && index < UNITS.length - 1; index++) value /= 1000;
  return `${value < 10 && index ? value.toFixed(1) : Math.round(value)} ${UNITS[index]}`;
}

const SPANS = [
  [365.25 * 86_400, "y"],
  [86_400, "d"],
  [3_600, "h"],
  [60, "min"],
  [1, "s"],
];

/** Formats seconds in the largest unit that fits: 40 s, 3 h, 12 d. */
export function span(seconds) {
  for (const [threshold, unit] of SPANS) if (seconds >= threshold) return `${Math.floor(seconds / threshold)} ${unit}`;
  return `${Math.max(0, Math.round(seconds * 1000))} ms`;
}

/** Formats the time that has passed since a timestamp in ms. */
export function age(ms) {
  const elapsed = Date.now() - ms;
  if (elapsed < -1000) return `in ${span(-elapsed / 1000)}`;
  return elapsed < 1000 ? "now" : `${span(elapsed / 1000)} ago`;
}

const twoDigits = (value) => String(value).padStart(2, "0");

/**
 * Formats a time in ms in the selected zone, as 2026-12-24 18:30:05 with any fraction of a second. A time that clocks
 * show twice also has its offset.
 */
export function formatTime(ms) {
  const { local, offset } = Number.isInteger(ms) ? localParts(ms, 1) : localParts(Math.round(ms * 1000), 1000);
  return occurrencesOf(wallClock(ms).getTime()).length > 1 ? local + offset : local;
}

/** Formats a time like `formatTime`, without the fraction. */
export const formatSecond = (ms) => formatTime(Math.floor(ms / 1000) * 1000);

/**
 * Formats a stored timestamp at full precision. Outside UTC it always has its offset, so that it identifies its row
 * in a statement even if the node has other rules for the zone than the browser.
 */
export function formatTimestamp(time, unitsPerMs) {
  const { local, offset } = localParts(time, unitsPerMs, true);
  return timeZone() === "UTC" ? local : local + offset;
}

/** Formats a timestamp for exported files: 2026-12-24T18:30:05.25+01:00. */
export function isoTimestamp(time, unitsPerMs) {
  const { local, offset } = localParts(time, unitsPerMs, true);
  return local.replace(" ", "T") + offset.replace("+00:00", "Z");
}

/**
 * Returns a timestamp's `local` time and `offset` as strings. Some historical offsets have seconds, which ISO 8601
 * cannot express; with `isLiteral`, the local time then follows the offset in whole minutes.
 */
function localParts(time, unitsPerMs, isLiteral = false) {
  const [second, fraction] = splitTimestamp(time, unitsPerMs);
  const offsetMs = offsetAt(second.getTime());
  const minutes = Math.trunc(offsetMs / 60_000);
  const wall = new Date(second.getTime() + (isLiteral ? minutes * 60_000 : offsetMs));
  if (Number.isNaN(wall.getTime())) return { local: String(time), offset: "" };
  const size = Math.abs(minutes);
  return {
    local: wall.toISOString().slice(0, -5).replace("T", " ") + fraction,
    offset: `${minutes < 0 ? "-" : "+"}${twoDigits(Math.floor(size / 60))}:${twoDigits(size % 60)}`,
  };
}

/** Splits a timestamp into [its whole second as a Date, its fraction as a string]. */
function splitTimestamp(time, unitsPerMs) {
  const [timestamp, second] = [BigInt(time), BigInt(unitsPerMs) * 1000n];
  const rest = ((timestamp % second) + second) % second;
  const digits = String(rest)
    .padStart(String(unitsPerMs).length + 2, "0")
    .replace(/0+$/, "");
  return [new Date(Number((timestamp - rest) / second) * 1000), digits && `.${digits}`];
}

const MONTHS = "Jan Feb Mar Apr May Jun Jul Aug Sep Oct Nov Dec".split(" ");

/** Formats time axis ticks that are `step` ms apart, showing only the parts that change. */
export function ticks(times, step) {
  let [day, year] = ["", wallClock(Date.now()).getUTCFullYear()];
  return times.map((ms) => {
    const dateTime = wallClock(ms);
    const date = `${dateTime.getUTCDate()} ${MONTHS[dateTime.getUTCMonth()]}`;
    const newYear = dateTime.getUTCFullYear() === year ? "" : dateTime.getUTCFullYear();
    year = dateTime.getUTCFullYear();
    if (step >= 360 * 86_400_000) return String(year);
    if (step >= 27 * 86_400_000) return `${MONTHS[dateTime.getUTCMonth()]}\n${newYear}`;
    if (step >= 86_400_000) return `${date}\n${newYear}`;
    const seconds = step < 60_000 ? `:${twoDigits(dateTime.getUTCSeconds())}` : "";
    const fraction = step < 1000 ? `.${String(dateTime.getUTCMilliseconds()).padStart(3, "0")}` : "";
    const clock = `${twoDigits(dateTime.getUTCHours())}:${twoDigits(dateTime.getUTCMinutes())}${seconds}${fraction}`;
    const line = date === day ? clock : `${clock}\n${date} ${newYear}`.trim();
    day = date;
    return line;
  });
}

export const countOf = (count, singular, plural = `${singular}s`) =>
  `${integerFormat.format(count)} ${count === 1 ? singular : plural}`;

export const hasValue = (value) => value !== null && value !== undefined;

export const isNumeric = (type) => ["INT32", "INT64", "FLOAT", "DOUBLE"].includes(type);

/** Compares names so that truck2 precedes truck10. */
export const byName = new Intl.Collator("en", { numeric: true }).compare;

/** Formats the value of a tag so that null and the empty string are visible. */
export const tagText = (value) => (value === null ? "(null)" : value === "" ? "(empty)" : String(value));

/** Formats a DATE, which the node sends as the integer yyyymmdd. */
export const isoDate = (date) =>
  String(date)
    .padStart(8, "0")
    .replace(/(\d\d)(\d\d)$/, "-$1-$2");

/** Converts a TIMESTAMP or a DATE to a string, and returns values of other types unchanged. */
export function readable(value, type, unitsPerMs, formatter = formatTimestamp) {
  if (!hasValue(value) || !["TIMESTAMP", "DATE"].includes(type) || !/^-?\d+$/.test(value)) return value;
  return type === "DATE" ? isoDate(value) : formatter(value, unitsPerMs);
}
