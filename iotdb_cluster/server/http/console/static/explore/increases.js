// Loads the increase of counters per hour, day or month of the selected time zone, as a picture of bars.

import { assemble } from "../chart/picture.js";
import { number } from "../formats.js";
import { fromWall, offsetAt, timeZone, wallClock } from "../zone.js";
import { DAY, HOUR, MINUTE } from "./ranges.js";

export const PERIODS = { hour: HOUR, day: DAY, month: 30 * DAY }; // their usual lengths
const PERIODS_MAX = 2_500;
const LOOKBACK_MS_MIN = 2 * DAY;
const LOOKBACK_MS_MAX = 32 * DAY;

/** Returns the start of the period that is `count` periods after the one of a time. */
function periodStart(period, ms, count = 0) {
  const date = wallClock(ms);
  if (period === "hour") return (Math.floor(date.getTime() / HOUR) + count) * HOUR - offsetAt(ms);
  const [year, month] = [date.getUTCFullYear(), date.getUTCMonth()];
  return fromWall(period === "day" ? Date.UTC(year, month, date.getUTCDate() + count) : Date.UTC(year, month + count));
}

/** Loads the picture of the whole periods that cover a range. */
export async function loadIncreases(source, plan, bounds, signal) {
  const { period } = plan;
  const step = PERIODS[period];
  const [from, to] = [periodStart(period, Math.floor(bounds.from)), periodStart(period, Math.ceil(bounds.to) - 1, 1)];
  if ((to - from) / step > PERIODS_MAX)
    throw new Error(`the range has more than ${number(PERIODS_MAX)} ${period}s: choose a shorter one`);
  // The first reading of the range grows from one that precedes it, so earlier periods are read and then dropped.
  const read = { from: from - Math.min(LOOKBACK_MS_MAX, Math.max(LOOKBACK_MS_MIN, to - from)), to };
  const { samples, sql } = await source.increases(plan, read, timeZone(), signal);
  const data = assemble(
    plan.series,
    samples.filter(({ time }) => time >= from),
  );
  const bars = data.times.map((start) => [start, periodStart(period, start, 1)]);
  return { ...data, times: data.times.map((start) => start + step / 2), bars, plan, sql, from, to, step };
}
