// Arranges numeric lines in panels that are stacked above one time axis, each with its own scale.
//
// A panel is { names, unit, lines, range }. A position is a fraction of the plot's height, counted from its bottom.

import { hasValue, numberTicks } from "../formats.js";
import { colorOf, css } from "./colors.js";

export const PANEL_PX_MIN = 110;
const TITLE_PX = 24;
const TICK_PX = 34;
// Fields share a scale if their common range is at most this many times the range of each.
const SHARED_RANGE_FACTOR = 4;
const SIBLING_RANGE_FACTOR = 25; // for names such as level_1 and level_2

const stemOf = (name) => name.replace(/\d+|(?<![a-z])[a-z](?![a-z])/gi, "");
const union = (ranges) => [Math.min(...ranges.map(([low]) => low)), Math.max(...ranges.map(([, high]) => high))];

/** Returns the lowest and highest value of a line, including its band, at the indexes for which `isShown` holds. */
function rangeOf({ lows, highs, earlier }, isShown = () => true) {
  let [min, max] = earlier && isShown(-1) ? [earlier.value, earlier.value] : [Infinity, -Infinity];
  lows.forEach((low, index) => {
    if (!hasValue(low) || !isShown(index)) return;
    min = Math.min(min, low);
    max = Math.max(max, highs[index]);
  });
  return [min, max];
}

function canShareScale(fields) {
  if (fields.some(({ unit }) => unit)) return false;
  const [min, max] = union(fields.map(({ range }) => range));
  const stem = stemOf(fields[0].name);
  const areSiblings = stem.length > 1 && fields.every(({ name }) => stemOf(name) === stem);
  const factor = areSiblings ? SIBLING_RANGE_FACTOR : SHARED_RANGE_FACTOR;
  return fields.every(({ range: [low, high] }) => max - min <= factor * (high - low || Math.abs(high) / 10));
}

/** Groups lines into panels: by their unit, or else by their field, together with fields of a similar range. */
export function panelsOf(lines) {
  const groups = [];
  for (const [name, members] of Map.groupBy(lines, ({ series }) => series.unit || series.axis)) {
    const field = { name, unit: members[0].series.unit, members, range: union(members.map((line) => rangeOf(line))) };
    const group = groups.find((fields) => canShareScale([...fields, field]));
    if (group) group.push(field);
    else groups.push([field]);
  }
  return groups.map((fields) => ({
    names: [...new Set(fields.flatMap(({ members }) => members.map(({ series }) => series.axis)))],
    unit: fields[0].unit,
    lines: fields.flatMap(({ members }) => members),
  }));
}

export const titleOf = ({ names, unit }) => names.join(", ") + (unit ? ` (${unit})` : "");

/** Widens a range so that no value lies on its edge. */
export function withMargin([min, max]) {
  if (min > max) return [0, 1];
  const margin = (max - min > Math.abs(max) * 1e-12 ? max - min : Math.abs(max) || 1) * 0.06;
  return [min - margin, max + margin];
}

/** Returns the range of a line's visible values, and of those that a visible segment leads to. */
function visibleRange(line, { times, from, to }) {
  const before = line.lows.findLastIndex((low, index) => hasValue(low) && times[index] < from);
  const after = line.lows.findIndex((low, index) => hasValue(low) && times[index] > to);
  const first = before + line.gaps.some(([start]) => start === before);
  const last = after < 0 ? Infinity : after - line.gaps.some(([, end]) => end === after);
  return rangeOf(line, (index) => index >= first && index <= last);
}

const hasTitles = (panels) => panels.length > 1 || Boolean(panels[0]?.unit);

/** Sets each panel's `range` of values, and the positions of its `bottom` and `top`, in a plot `height` px high. */
export function layOut(panels, picture, height) {
  panels.forEach((panel, index) => {
    const ranges = panel.lines.map((line) => visibleRange(line, picture));
    panel.range = withMargin(union(picture.bars ? [...ranges, [0, 0]] : ranges));
    panel.bottom = 1 - (index + 1) / panels.length;
    panel.top = 1 - index / panels.length - (hasTitles(panels) ? Math.min(TITLE_PX / height, 0.3 / panels.length) : 0);
  });
}

/** Returns the range of a scale over the whole plot that puts the panel's values in its part. */
export function scaleRange({ range: [min, max], bottom, top }) {
  const whole = (max - min) / (top - bottom);
  return [min - bottom * whole, max + (1 - top) * whole];
}

/** Returns the ticks of all panels as { position, label }. Each panel has at least two. */
export function ticksOf(panels, height) {
  return panels.flatMap(({ range: [min, max], bottom, top }) => {
    const largest = (max - min) / Math.max(2, ((top - bottom) * height) / (2 * TICK_PX));
    const power = 10 ** Math.floor(Math.log10(largest));
    const step = power * ([5, 2.5, 2].find((factor) => factor * power <= largest) ?? 1);
    const first = Math.ceil(min / step);
    const count = Math.floor(max / step) - first + 1;
    if (!Number.isFinite(count)) return [];
    const values = Array.from({ length: count }, (_, index) => (first + index) * step);
    return numberTicks(values, step).map((label, index) => ({
      position: bottom + ((values[index] - min) / (max - min)) * (top - bottom),
      label,
    }));
  });
}

/** Draws a title above each panel and a rule below it. */
export function drawPanels({ ctx, bbox }, panels) {
  if (!hasTitles(panels)) return;
  const scale = devicePixelRatio;
  const toY = (position) => Math.round(bbox.top + (1 - position) * bbox.height);
  ctx.save();
  Object.assign(ctx, { font: `600 ${12 * scale}px ${css("--font")}`, textAlign: "left", textBaseline: "bottom" });
  panels.forEach((panel, index) => {
    const ceiling = toY(1 - index / panels.length) + scale;
    ctx.clearRect(bbox.left, ceiling, bbox.width + scale, toY(panel.top) - ceiling);
    ctx.fillStyle = css("--rule");
    ctx.fillRect(bbox.left, toY(panel.bottom), bbox.width, scale);
    ctx.fillStyle = panel.lines.length === 1 ? colorOf(panel.lines[0].at) : css("--ink");
    ctx.fillText(titleOf(panel), bbox.left, toY(panel.top) - 2 * scale);
  });
  ctx.restore();
}
