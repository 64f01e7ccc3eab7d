// The points of a chart: windows about a pixel wide with the lowest, highest and mean value of each, or the points
// themselves where they are few.
//
// A picture is { from, to, step, raw, times, lines }, all times in ms; step is 0 where `raw`. A line belongs to one
// series: { series, values, lows, highs, counts }, each as long as `times`, null or undefined where there is nothing.

import { belowRoot } from "./paths.js";
import { stepOf } from "./ranges.js";
import { perMs, rows, stamp, toMs } from "../server.js";

const RAW_PER_PIXEL = 2; // up to this many points per pixel are drawn without aggregation
const ROWS_MAX = 100_000;
// NaN and Infinity arrive as strings.
const numbers = (column) => column.map((value) => (value === null ? null : Number(value)));

/** Returns the first and last time of the series, or null if they have no points. */
export async function extent(series, signal) {
  const per = await perMs();
  const ends = series.map(({ path }) => `min_time(${belowRoot(path)}), max_time(${belowRoot(path)})`);
  const { columns } = await rows(`SELECT ${ends.join(", ")} FROM root`, 1, signal);
  const times = columns.map((one) => one[0]).filter((time) => time !== null && time !== undefined);
  if (!times.length) return null;
  const found = times.map((time) => toMs(time, per));
  return { from: Math.min(...found), to: Math.max(...found) + 1 };
}

async function windows(series, from, to, step, signal) {
  const per = await perMs();
  const wanted = series.flatMap(({ path, isNumber }) => {
    const operand = belowRoot(path);
    return (isNumber ? ["count", "min_value", "max_value", "avg"] : ["count", "last_value"]).map(
      (name) => `${name}(${operand})`,
    );
  });
  const unit = { 1: "ms", 1000: "us", 1_000_000: "ns" }[per];
  const [first, end] = [Math.floor(from / step) * step, Math.ceil(to / step) * step];
  const width = `${stamp(step, per)}${unit}`;
  const sql = `SELECT ${wanted.join(", ")} FROM root GROUP BY ([${stamp(first, per)}, ${stamp(end, per)}), ${width})`;
  const { times, columns } = await rows(sql, ROWS_MAX, signal);
  let at = 0;
  const lines = series.map((one) => {
    const counts = columns[at++] ?? [];
    if (!one.isNumber) return { series: one, counts, values: columns[at++] ?? [] };
    const [lows, highs, values] = [columns[at++], columns[at++], columns[at++]].map((column) => numbers(column ?? []));
    return { series: one, counts, lows, highs, values };
  });
  return { step, raw: false, times: times.map((time) => toMs(time, per) + step / 2), lines };
}

async function points(series, from, to, signal) {
  const per = await perMs();
  const wanted = series.map(({ path }) => belowRoot(path)).join(", ");
  const sql = `SELECT ${wanted} FROM root WHERE time >= ${stamp(from, per)} AND time < ${stamp(to, per)}`;
  const { times, columns } = await rows(sql, ROWS_MAX, signal);
  const lines = series.map((one, at) => {
    const column = columns[at] ?? [];
    // A value that is missing at another series' time becomes undefined, because null would draw a gap.
    const values = (one.isNumber ? numbers(column) : column).map((value) => value ?? undefined);
    return { series: one, values };
  });
  return { step: 0, raw: true, times: times.map((time) => toMs(time, per)), lines };
}

const counted = (picture) =>
  picture.lines.reduce((sum, line) => sum + line.counts.reduce((one, other) => one + Number(other), 0), 0);

/** Loads the chart data for a range in ms that is drawn `width` pixels wide. */
export async function load(series, { from, to }, width, signal) {
  const count = Math.max(100, Math.min(2000, Math.floor(width)));
  const step = stepOf(to - from, count);
  const found = await windows(series, from, to, step, signal);
  const few = counted(found) <= count * RAW_PER_PIXEL * Math.min(series.length, 4);
  return { ...(few ? await points(series, from, to, signal) : found), from, to };
}

/** Advances the chart data to a later range, requesting only the new part. */
export async function loadNew(picture, { from, to }, signal) {
  const series = picture.lines.map((line) => line.series);
  const { raw, step, times } = picture;
  const since = raw ? Math.max((times.at(-1) ?? from) + 1e-3, from) : Math.max(picture.to - step, from);
  const newer = raw ? await points(series, since, to, signal) : await windows(series, since, to, step, signal);
  const begin = times.findIndex((time) => time >= from - step);
  const end = newer.times.length ? times.findLastIndex((time) => time < newer.times[0]) + 1 : times.length;
  const joined = (old, more) => old && [...old.slice(begin < 0 ? old.length : begin, end), ...more];
  const lines = picture.lines.map((line, at) => {
    const more = newer.lines[at];
    const parts = ["values", "lows", "highs", "counts"].map((part) => [part, joined(line[part], more[part])]);
    return { series: line.series, ...Object.fromEntries(parts) };
  });
  return { raw, step, times: joined(times, newer.times), lines, from, to };
}
