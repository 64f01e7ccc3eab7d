// The data of a chart.
//
// A picture is { from, to, step, times, lines }, with times in ms. `step` is the width of its windows, or 0 for points.
// If it has `bars`, the [start, end] of each time's period, it is drawn as bars instead of lines.
// A line is { series, values, counts, lows, highs }. These arrays are as long as `times`, with undefined for no value.
// Its `integers` have the stored values that are too large for a double.
// `lasting.js` describes the further properties of states and setpoints.
// A series is { id, prefix, name, axis, unit, type, isNumber }. Its label is the prefix followed by the name.

import { hasValue } from "../formats.js";

// The years that a time axis can label.
export const TIME_MIN = Date.UTC(1000, 0);
export const TIME_MAX = Date.UTC(10_000, 0);

export const LINE_ARRAYS = ["values", "counts", "lows", "highs", "lasts", "integers"];

export const labelOf = ({ prefix, name }) => prefix + name;

/** Converts a cell to a number, or to undefined if it cannot be drawn: null, NaN or an infinity. */
const finite = (value) => (hasValue(value) && Number.isFinite(Number(value)) ? Number(value) : undefined);

/**
 * Returns { times, lines } for samples in any order. A sample is { series, time, value }, and for a window also has
 * `count`, `low` and `high`. Numbers of the same series and time are merged into their mean and range, which sets
 * `hasMerged`.
 */
export function assemble(seriesList, allSamples) {
  const samples = allSamples.filter(({ series, value }) => series && hasValue(series.isNumber ? finite(value) : value));
  const times = [...new Set(samples.map(({ time }) => time))].sort((a, b) => a - b);
  const indexes = new Map(times.map((time, index) => [time, index]));
  const column = () => new Array(times.length).fill(undefined);
  const lines = new Map(
    seriesList.map((series) => [
      series,
      { series, ...Object.fromEntries(LINE_ARRAYS.map((name) => [name, column()])) },
    ]),
  );
  let hasMerged = false;
  for (const { series, time, value, count = 1, low = value, high = value, last } of samples) {
    const [{ values, counts, lows, highs, lasts, integers }, index] = [lines.get(series), indexes.get(time)];
    const before = counts[index] ?? 0;
    hasMerged ||= before > 0;
    counts[index] = before + count;
    if (!series.isNumber) {
      values[index] = value;
      if (!before || low < lows[index]) lows[index] = low;
      if (!before || high > highs[index]) highs[index] = high;
    } else {
      values[index] = before ? (values[index] * before + Number(value) * count) / counts[index] : Number(value);
      integers[index] = !before && typeof value === "bigint" ? value : undefined;
      lasts[index] = finite(last);
      lows[index] = Math.min(lows[index] ?? Infinity, Number(low));
      highs[index] = Math.max(highs[index] ?? -Infinity, Number(high));
    }
  }
  const hasNonFinite = allSamples.some(
    ({ series, value }) => series?.isNumber && hasValue(value) && !hasValue(finite(value)),
  );
  const pointCount = allSamples.reduce((sum, { count = 1 }) => sum + count, 0);
  return { times, lines: [...lines.values()], hasMerged, hasNonFinite, pointCount };
}

/** Returns a range that shows the times from `first` to `last` with a margin. */
export function rangeAround(first, last) {
  const margin = (last - first) / 200 || 30_000;
  return clampRange({ from: first - margin, to: last + margin });
}

/** Widens a range to whole milliseconds, and limits it to the times that can be drawn. */
export function clampRange(range) {
  const from = Math.min(Math.max(Math.floor(range.from), TIME_MIN), TIME_MAX - 1);
  return { from, to: Math.min(Math.max(Math.ceil(range.to), from + 1), TIME_MAX) };
}
