// Draws each string or boolean series as a lane below the chart, with one block per run of equal values. A stripe marks
// a value that came and went within a window.

import { css, stateColorOf, trueColorOf } from "./colors.js";
import { gapsOf } from "./gaps.js";
import { lastingRuns, readingsOf, seemLasting } from "./lasting.js";
import { labelOf } from "./picture.js";

const LANE_PX = 24;
const TALL_LANE_PX = 40; // in a chart without lines
const LANE_PX_MIN = 15; // fits a label
const LANES_PX = 168; // below lines, lanes shrink to fit this height
const STRIPE_PX = 3;
const COLORED_VALUES_MAX = 1_000;

/** Returns the height that lanes take below the lines. */
export const heightOfLanes = (count) => Math.max(count * LANE_PX_MIN, Math.min(count * LANE_PX, LANES_PX));

const colorIndexes = new Map(); // keeps a string's color while the user zooms

function shade(value, line) {
  if (typeof value === "boolean") return value ? trueColorOf(line.series, line.at) : css("--soft");
  if (colorIndexes.size >= COLORED_VALUES_MAX) colorIndexes.clear();
  if (!colorIndexes.has(value)) colorIndexes.set(value, colorIndexes.size);
  return stateColorOf(String(value), colorIndexes.get(value));
}

/** Returns the label of a series, shortened to fit a width in the canvas's current font. */
function fittedLabel(ctx, series, width) {
  const label = ctx.measureText(labelOf(series)).width <= width ? labelOf(series) : series.name;
  const fraction = width / ctx.measureText(label).width;
  return fraction >= 1 ? label : `${label.slice(0, Math.max(0, label.length * fraction - 1))}…`;
}

/** Returns a lane's blocks. Each ends where the next begins, or at its last point if an outage follows. */
function blocks(picture, line) {
  if (line.isLasting ?? seemLasting(readingsOf(picture, line), false)) return lastingRuns(picture, line);
  const { times, step, to } = picture;
  const breaks = new Set(gapsOf(times, line, step).map(([before]) => times[before]));
  const runs = [];
  line.values.forEach((value, index) => {
    if (value === null || value === undefined) return;
    const last = runs.at(-1);
    const continues = last && !breaks.has(last.to);
    if (continues) last.to = times[index];
    if (!continues || last.value !== value) runs.push({ value, from: times[index], to: times[index] });
  });
  const last = runs.at(-1);
  if (last) last.to = Math.min(to, last.to + (step || (last.to - runs[0].from) / 100));
  return runs;
}

/** Returns the windows' least and greatest values that no block shows, because they were never a window's last. */
function briefValues({ times }, { values, lows, highs }) {
  let previous;
  return values.flatMap((last, index) => {
    if (last === null || last === undefined) return [];
    const hidden = [lows[index], highs[index]].filter((value) => value !== last && value !== previous);
    previous = last;
    return hidden.length ? [{ time: times[index], hidden }] : [];
  });
}

/** Draws the lanes below the time axis, or in place of the lines if there are none. */
export function drawLanes(plot, picture, lanes) {
  const { ctx, bbox } = plot;
  const scale = devicePixelRatio;
  const hasLines = plot.series.length > 1;
  const total = hasLines
    ? heightOfLanes(lanes.length) * scale
    : Math.min(bbox.height, lanes.length * TALL_LANE_PX * scale);
  const first = hasLines ? ctx.canvas.height - total : bbox.top;
  const height = (0.8 * total) / lanes.length;
  ctx.save();
  ctx.font = `${11 * scale}px ${css("--font")}`;
  ctx.textBaseline = "middle";
  ctx.textAlign = "left";
  lanes.forEach((line, lane) => {
    const top = first + (lane * total) / lanes.length;
    for (const { value, from, to } of blocks(picture, line)) {
      if (to < picture.from || from > picture.to) continue;
      const left = Math.max(bbox.left, plot.valToPos(from, "x", true));
      const width = Math.max(2 * scale, Math.min(bbox.left + bbox.width, plot.valToPos(to, "x", true)) - left - scale);
      ctx.globalAlpha = value === false ? 0.1 : 0.3;
      ctx.fillStyle = shade(value, line);
      ctx.fillRect(left, top, width, height);
      ctx.globalAlpha = 1;
      ctx.fillStyle = css("--ink");
      if (width < 16 * scale) continue;
      ctx.save();
      ctx.beginPath();
      ctx.rect(left, top, width - 2 * scale, height);
      ctx.clip();
      ctx.fillText(String(value).slice(0, 200), left + 5 * scale, top + height / 2);
      ctx.restore();
    }
    for (const { time, hidden } of briefValues(picture, line)) {
      if (time < picture.from - picture.step || time > picture.to + picture.step) continue;
      const width = STRIPE_PX * scale;
      const left = Math.min(Math.max(bbox.left, plot.valToPos(time, "x", true)), bbox.left + bbox.width - width);
      hidden.forEach((value, index) => {
        ctx.fillStyle = shade(value, line);
        ctx.fillRect(left, top + (index * height) / hidden.length, width, height / hidden.length);
      });
    }
    ctx.fillStyle = css("--soft");
    ctx.textAlign = "right";
    ctx.fillText(fittedLabel(ctx, line.series, bbox.left - 8 * scale), bbox.left - 6 * scale, top + height / 2);
    ctx.textAlign = "left";
  });
  ctx.restore();
}
