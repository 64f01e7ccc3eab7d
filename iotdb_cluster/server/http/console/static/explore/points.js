// Loads a picture from a source: the mean and range of windows about one pixel wide, or the points if there are few.
//
// A source hides the data model. It has `deviceCount`, the fields that can be `averaged`, the `labels` by which devices
// can be grouped, the selected `fieldNames` unless they have wildcards, and these methods:
//   extent(signal, bounds)              some times, among them the first and the last; `bounds` is optional
//   planDevices(), planMean(), planTop() a plan, which is { series, isMean, paging }
//   windows(plan), points(plan)         { samples, sql }; the SQL is for the user
//   planIncrease(), increases(plan)     the same for the bars of counters; only tables have these two
//   newest(plan, signal, before)        the id of each series -> { time, value }, by default before the future
//   guessLasting(series)                { isLasting, isTypical }, from the newest readings of one series
//   lastSeen(bounds)                    { devices: [{ name, time, selection }], isComplete }; the time may be null
//   countReporting(bounds)              the number of devices that `lastSeen` would give a time, or null if unknown
//
// The time of `lastSeen` is that of the selected field that a device has lacked longest, unless `ofAnyField` is set.
// Bounds are { from, to } in ms. For `extent` and `lastSeen`, one of the two may be missing.

import { readingsOf } from "../chart/lasting.js";
import { LINE_ARRAYS, assemble } from "../chart/picture.js";
import { hasValue, isNumeric, readable } from "../formats.js";
import { DAY, SECOND, stepOf } from "./ranges.js";

export const LINES_PER_PAGE = 20;
const RAW_PER_PIXEL = 2; // up to this many points per pixel are drawn without aggregation
const [WINDOWS_MIN, WINDOWS_MAX] = [100, 2_000];
const SAMPLES_MAX = 12_000; // windows of all lines together
const MEAN_WINDOWS_MIN = 30;
const WEEK = 7 * DAY;
const OUTLINE_SPAN_MIN = 12 * WEEK;

export const canAverage = ({ type }) => isNumeric(type) || type === "BOOLEAN";

/** Converts a sample's values to the form in which they are shown. The extremes of a boolean arrive as 0 or 1. */
export function readableSample(sample, type, unitsPerMs) {
  const isBoolean = type === "BOOLEAN" && !sample.series?.isNumber;
  for (const part of ["value", "low", "high"].filter((part) => hasValue(sample[part])))
    sample[part] = isBoolean ? Boolean(sample[part]) : readable(sample[part], type, unitsPerMs);
  return sample;
}

/** Returns the items of a page of a listing, or of its last page if there are fewer. */
export async function pageOf(listing, wanted, size) {
  const page = Math.max(0, Math.min(wanted, Math.ceil(listing.total / size) - 1));
  return { items: await listing.page(page * size, size), paging: { page, size, total: listing.total } };
}

/** Loads windows of `step` ms, or points if that is 0. */
export async function loadStep(source, plan, { from, to }, step, signal) {
  if (!plan.series.length) return { plan, from, to, step, times: [], lines: [] };
  const { samples, sql } = step
    ? await source.windows(
        plan,
        { from: Math.floor(from / step) * step, to: Math.ceil(to / step) * step },
        step,
        signal,
      )
    : await source.points(plan, { from, to }, signal);
  const data = assemble(plan.series, samples);
  return { ...data, times: data.times.map((time) => time + step / 2), plan, sql, from, to, step };
}

const countPoints = ({ counts }) => counts.reduce((sum, count) => sum + (count ?? 0), 0);

/** Loads the picture of a range that is drawn `width` pixels wide. */
export async function load(source, plan, bounds, width, signal) {
  const span = bounds.to - bounds.from;
  const windows = Math.max(WINDOWS_MIN, Math.min(WINDOWS_MAX, width / 1.5, SAMPLES_MAX / plan.series.length));
  const picture = await loadStep(source, plan, bounds, stepOf(span, windows), signal);
  const { times, lines } = picture;
  if (!plan.isMean) {
    const isSparse = picture.pointCount <= width * RAW_PER_PIXEL * Math.min(lines.length, 4);
    return isSparse ? loadStep(source, plan, bounds, 0, signal) : picture;
  }
  // In windows shorter than the reporting interval, each mean would be of different devices.
  const reports = Math.max(MEAN_WINDOWS_MIN, ...lines.map((line) => countPoints(line) / line.series.deviceCount));
  return times.length > 1.5 * reports
    ? loadStep(source, plan, bounds, stepOf(times.at(-1) - times[0], reports), signal)
    : picture;
}

/**
 * Loads a long range in weeks, or returns null for a short one. A week is the default time partition, so the nodes
 * answer from stored totals without reading points.
 */
export function loadOutline(source, plan, bounds, signal) {
  const span = bounds.to - bounds.from;
  return span >= OUTLINE_SPAN_MIN && span < WEEK * WINDOWS_MIN * 4
    ? loadStep(source, plan, bounds, WEEK, signal)
    : null;
}

/** Advances a picture to a later range, requesting only its end again. */
export async function loadNew(source, picture, { from, to }, signal) {
  const { step, times, plan } = picture;
  const since = Math.max(from, Math.floor(picture.to - Math.max(step, 15 * SECOND))); // collectors send in batches
  const newer = await loadStep(source, plan, { from: since, to }, step, signal);
  const end = step ? Math.floor(since / step) * step : since;
  const splice = (old, added) =>
    old && [...old.filter((_, index) => times[index] >= from - step && times[index] < end), ...added];
  const lines = picture.lines.map((line, index) => {
    const parts = LINE_ARRAYS.map((part) => [part, splice(line[part], newer.lines[index][part])]);
    const dropped = line.isLasting ? readingsOf(picture, line).findLast(({ time }) => time < from - step) : undefined;
    return { ...line, ...Object.fromEntries(parts), earlier: dropped ?? line.earlier, loadedTo: to };
  });
  const hasMerged = picture.hasMerged || newer.hasMerged;
  return { ...picture, times: splice(times, newer.times), lines, from, to, hasMerged };
}
