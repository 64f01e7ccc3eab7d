// What the line chart and the scatter plot share: their size, the style of axes, the tooltip's place and PNG images.

import { css } from "./colors.js";

export const sizeOf = (frame) => ({
  width: Math.max(200, frame.clientWidth),
  height: Math.max(60, frame.clientHeight),
});

export const axisStyle = () => ({
  stroke: css("--soft"),
  font: `12px ${css("--font")}`,
  labelFont: `600 12px ${css("--font")}`,
  grid: { stroke: css("--grid"), width: 1 },
  ticks: { show: false },
});

/** Returns the width that an axis needs for its longest label. */
export function axisWidth(plot, values, index, cycle) {
  const axis = plot.axes[index];
  if (cycle > 1) return axis._size;
  const longest = (values ?? []).reduce((best, label) => (label.length > best.length ? label : best), "");
  plot.ctx.font = axis.font[0];
  return Math.ceil(plot.ctx.measureText(longest).width / devicePixelRatio) + 14;
}

/** Moves a tooltip beside the pointer, towards the middle of the plot. */
export function placeTooltip(tooltip, { cursor: { left, top }, over }) {
  const beside = (offset, size) => (offset > size / 2 ? `calc(${offset - 12}px - 100%)` : `${offset + 12}px`);
  tooltip.style.translate = `${beside(left, over.clientWidth)} ${beside(top, over.clientHeight)}`;
}

/** Renders a plot as a PNG image, with captions of the form { text, color } below it. */
export function pngOf(plot, captions) {
  const source = plot.ctx.canvas;
  const copy = document.createElement("canvas");
  const line = 20 * devicePixelRatio;
  Object.assign(copy, { width: source.width, height: source.height + (captions.length + 0.5) * line });
  const ctx = copy.getContext("2d");
  ctx.fillStyle = css("--card");
  ctx.fillRect(0, 0, copy.width, copy.height);
  ctx.drawImage(source, 0, 0);
  ctx.font = `${12 * devicePixelRatio}px ${css("--font")}`;
  captions.forEach(({ text, color }, row) => {
    ctx.fillStyle = color;
    ctx.fillText(text, line, source.height + (row + 0.7) * line);
  });
  return new Promise((done) => copy.toBlob(done, "image/png"));
}
