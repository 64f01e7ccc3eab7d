// Where a series has no points for longer than it usually has.

const USUAL = 3.5; // so many times the usual distance between two points is a gap
const DENSE = 3; // a series with so many points in a window has some in each

/** Pairs of places (indexes of `times`): between the two of each there is a gap. */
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
