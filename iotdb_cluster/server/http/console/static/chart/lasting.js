// Values that last until the next one, such as states and setpoints.
//
// Such a line `isLasting`, and may have the `earlier` value from before the picture. In windows, `lasts` has the value
// with which each ends.

import { hasValue } from "../formats.js";
import { colorOf } from "./colors.js";

const TYPICAL_READINGS_MIN = 8; // fewer say little about how a series is recorded
const JITTER_MAX = 0.1; // of a regular interval
const MOST = 0.75;

/** Returns the { time, value } of each point of a line, or of each window's last. */
export const readingsOf = ({ times }, { values, lasts }) =>
  values.flatMap((value, index) => (hasValue(value) ? [{ time: times[index], value: lasts?.[index] ?? value }] : []));

/**
 * Guesses whether readings in time order are recorded on change. Otherwise, a long pause is an outage.
 * `tables/charts/lasting.py` has the same rule for readings that are not loaded.
 */
export function seemLasting(readings, isNumber) {
  const steps = readings.slice(1).map(({ time, value }, before) => ({
    length: time - readings[before].time,
    isChange: value !== readings[before].value,
  }));
  const mostly = (test) => steps.filter(test).length >= MOST * steps.length;
  const median = steps.map(({ length }) => length).sort((a, b) => a - b)[steps.length >> 1];
  const isRegular = mostly(({ length }) => Math.abs(length - median) <= JITTER_MAX * median);
  const areChanges = mostly(({ isChange }) => isChange);
  if (!isNumber) return areChanges || !isRegular || readings.length < TYPICAL_READINGS_MIN;
  const alternates = readings.length > 2 && new Set(readings.map(({ value }) => value)).size === 2;
  return areChanges && (!isRegular || alternates);
}

/** Returns the runs of equal values in a picture, each as { value, from, to }. The last one ends no later than now. */
export function lastingRuns(picture, line) {
  const changes = [...(line.earlier ? [line.earlier] : []), ...readingsOf(picture, line)].filter(
    ({ value }, index, all) => value !== all[index - 1]?.value,
  );
  const end = Math.min(line.loadedTo ?? picture.to, Date.now());
  return changes
    .map(({ time, value }, index) => ({
      value,
      from: Math.max(time, picture.from),
      to: Math.min(changes[index + 1]?.time ?? Math.max(time, end), picture.to),
    }))
    .filter(({ from, to }) => from <= to);
}

/** Draws the lasting ones among a plot's lines as steps. */
export function drawSteps(plot, picture, lines) {
  const { ctx } = plot;
  ctx.save();
  lines.forEach((line, index) => {
    if (!line.isLasting) return;
    const { scale, width, alpha } = plot.series[index + 1];
    Object.assign(ctx, { strokeStyle: colorOf(line.at), lineWidth: width * devicePixelRatio, globalAlpha: alpha });
    ctx.beginPath();
    for (const { value, from, to } of lastingRuns(picture, line))
      for (const time of [from, to]) ctx.lineTo(plot.valToPos(time, "x", true), plot.valToPos(value, scale, true));
    ctx.stroke();
  });
  ctx.restore();
}
