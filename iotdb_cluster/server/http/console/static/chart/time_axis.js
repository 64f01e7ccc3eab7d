// Places the ticks of a time axis at round times of the selected zone. uPlot would use that of the browser.

import { fromWall, occurrencesOf, offsetAt, wallClock } from "../zone.js";

const DAY_MS = 86_400_000;
const MONTH_MS = (365 * DAY_MS) / 12;

function multiples(low, high, step) {
  const first = Math.ceil(low / step);
  return Array.from({ length: Math.floor(high / step) - first + 1 }, (_, index) => (first + index) * step);
}

function monthStarts(from, to, step) {
  const [first, last] = [from, to].map(wallClock).map((date) => date.getUTCFullYear() * 12 + date.getUTCMonth());
  return multiples(first, last, Math.round(step / MONTH_MS)).map((month) =>
    fromWall(Date.UTC(Math.floor(month / 12), month % 12)),
  );
}

function roundTimes(from, to, step) {
  const walls = [from, to].map(offsetAt).flatMap((offset) => multiples(from + offset, to + offset, step));
  // With a step of several hours, a second tick in the repeated hour would overlap the first.
  return walls.flatMap((wall) => (step > DAY_MS / 24 ? fromWall(wall) : occurrencesOf(wall)));
}

/** Returns the times of the ticks in a range, about `step` ms apart. */
export function tickTimes(from, to, step) {
  const times = (step >= 27 * DAY_MS ? monthStarts : roundTimes)(from, to, step);
  return [...new Set(times)].filter((time) => time >= from && time <= to).sort((a, b) => a - b);
}
