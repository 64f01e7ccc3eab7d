// Detects gaps: unusually long periods in which a series has no points.

const GAP_FACTOR = 3.5; // a gap is this many times the usual distance between points
const DENSE = 3; // with this many points per window and device, every window should have some

/** Returns the gaps of a line as pairs of indexes into `times`. */
export function gapsOf(times, line, step) {
  const present = [];
  line.values.forEach((value, index) => value !== null && value !== undefined && present.push(index));
  if (present.length < 3) return [];
  const distances = present.slice(1).map((index, before) => times[index] - times[present[before]]);
  const median = [...distances].sort((value, other) => value - other)[distances.length >> 1];
  const points = present.reduce((sum, index) => sum + line.counts[index], 0) / (line.series.deviceCount ?? 1);
  const dense = median <= step && points / present.length >= DENSE;
  const longest = dense ? step * 1.5 : median * GAP_FACTOR;
  return distances.flatMap((distance, index) => (distance > longest ? [[present[index], present[index + 1]]] : []));
}

/** Splits the indexes of a line's values at its `gaps`. */
export function runsOf({ values, gaps }) {
  const starts = new Set(gaps.map(([, after]) => after));
  const runs = [];
  values.forEach((value, index) => {
    if (value === null || value === undefined) return;
    if (!runs.length || starts.has(index)) runs.push([]);
    runs.at(-1).push(index);
  });
  return runs;
}
