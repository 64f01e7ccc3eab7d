// Loads the data of a chart: the minimum, maximum and mean of windows about one pixel wide, or the raw points if
// there are few.
//
// A picture is { from, to, step, raw, times, lines }, all times in ms; step is 0 if `raw`. A line belongs to one
// series: { series, values, lows, highs, counts }, each as long as `times`, with null or undefined for no value.

import { belowRoot } from "./paths.js";
import { stepOf } from "./ranges.js";
import { perMs, rows, toMs, toTimestamp } from "../server.js";

const RAW_PER_PIXEL = 2; // up to this many points per pixel are drawn without aggregation
const ROWS_MAX = 100_000;
// NaN and Infinity arrive as strings.
const numbers = (column) => column.map((value) => (value === null ? null : Number(value)));

/** Returns the first and last time of the series, or null if they have no points. */
export async function extent(series, signal) {
  const unitsPerMs = await perMs();
  const ends = series.map(({ path }) => `min_time(${belowRoot(path)}), max_time(${belowRoot(path)})`);
  const { columns } = await rows(`SELECT ${ends.join(", ")} FROM root`, 1, signal);
  const times = columns.map((column) => column[0]).filter((time) => time !== null && time !== undefined);
  if (!times.length) return null;
  const timesMs = times.map((time) => toMs(time, unitsPerMs));
  return { from: Math.min(...timesMs), to: Math.max(...timesMs) + 1 };
}

async function loadWindows(series, from, to, step, signal) {
  const unitsPerMs = await perMs();
  const selected = series.flatMap(({ path, isNumber }) => {
    const operand = belowRoot(path);
    return (isNumber ? ["count", "min_value", "max_value", "avg"] : ["count", "last_value"]).map(
      (name) => `${name}(${operand})`,
    );
  });
  const unit = { 1: "ms", 1000: "us", 1_000_000: "ns" }[unitsPerMs];
  const [first, end] = [Math.floor(from / step) * step, Math.ceil(to / step) * step];
  const width = `${toTimestamp(step, unitsPerMs)}${unit}`;
  const interval = `[${toTimestamp(first, unitsPerMs)}, ${toTimestamp(end, unitsPerMs)})`;
  const sql = `SELECT ${selected.join(", ")} FROM root GROUP BY (${interval}, ${width})`;
  const { times, columns } = await rows(sql, ROWS_MAX, signal);
  let index = 0;
  const lines = series.map((entry) => {
    const counts = columns[index++] ?? [];
    if (!entry.isNumber) return { series: entry, counts, values: columns[index++] ?? [] };
    const [lows, highs, values] = [columns[index++], columns[index++], columns[index++]].map((column) =>
      numbers(column ?? []),
    );
    return { series: entry, counts, lows, highs, values };
  });
  return { step, raw: false, times: times.map((time) => toMs(time, unitsPerMs) + step / 2), lines };
}

async function loadPoints(series, from, to, signal) {
  const unitsPerMs = await perMs();
  const selected = series.map(({ path }) => belowRoot(path)).join(", ");
  const condition = `time >= ${toTimestamp(from, unitsPerMs)} AND time < ${toTimestamp(to, unitsPerMs)}`;
  const sql = `SELECT ${selected} FROM root WHERE ${condition}`;
  const { times, columns } = await rows(sql, ROWS_MAX, signal);
  const lines = series.map((entry, index) => {
    const column = columns[index] ?? [];
    // A value that is missing at another series' time becomes undefined, because null would draw a gap.
    const values = (entry.isNumber ? numbers(column) : column).map((value) => value ?? undefined);
    return { series: entry, values };
  });
  return { step: 0, raw: true, times: times.map((time) => toMs(time, unitsPerMs)), lines };
}

const countPoints = (picture) =>
  picture.lines.reduce((sum, line) => sum + line.counts.reduce((total, count) => total + Number(count), 0), 0);

/** Loads the chart data for a range in ms that is drawn `width` pixels wide. */
export async function load(series, { from, to }, width, signal) {
  const count = Math.max(100, Math.min(2000, Math.floor(width)));
  const step = stepOf(to - from, count);
  const windowed = await loadWindows(series, from, to, step, signal);
  const isSparse = countPoints(windowed) <= count * RAW_PER_PIXEL * Math.min(series.length, 4);
  return { ...(isSparse ? await loadPoints(series, from, to, signal) : windowed), from, to };
}

/** Advances the chart data to a later range, requesting only the new part. */
export async function loadNew(picture, { from, to }, signal) {
  const series = picture.lines.map((line) => line.series);
  const { raw, step, times } = picture;
  const since = raw ? Math.max((times.at(-1) ?? from) + 1e-3, from) : Math.max(picture.to - step, from);
  const newer = raw ? await loadPoints(series, since, to, signal) : await loadWindows(series, since, to, step, signal);
  const begin = times.findIndex((time) => time >= from - step);
  const end = newer.times.length ? times.findLastIndex((time) => time < newer.times[0]) + 1 : times.length;
  const splice = (old, more) => old && [...old.slice(begin < 0 ? old.length : begin, end), ...more];
  const lines = picture.lines.map((line, index) => {
    const more = newer.lines[index];
    const parts = ["values", "lows", "highs", "counts"].map((part) => [part, splice(line[part], more[part])]);
    return { series: line.series, ...Object.fromEntries(parts) };
  });
  return { raw, step, times: splice(times, newer.times), lines, from, to };
}
