// Detects gaps: unusually long periods in which a series has no points.

const USUAL = 3.5; // a gap is this many times the usual distance between points
const DENSE = 3; // with this many points per window, every window should have some

/** Returns the gaps of a line as pairs of indexes into `times`. */
export function gapsOf(times, line, step) {
  const there = [];
  line.values.forEach((value, at) => value !== null && value !== undefined && there.push(at));
  if (there.length < 3) return [];
  const apart = there.slice(1).map((at, before) => times[at] - times[there[before]]);
  const usual = [...apart].sort((one, other) => one - other)[apart.length >> 1];
  const dense = line.counts && line.counts.reduce((sum, one) => sum + Number(one), 0) / there.length >= DENSE;
  const longest = dense ? step * 1.5 : usual * USUAL;
  return apart.flatMap((distance, at) => (distance > longest ? [[there[at], there[at + 1]]] : []));
}
