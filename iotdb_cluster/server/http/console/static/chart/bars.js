// Draws the values of a picture that has `bars`. The series of a panel stand side by side within each period.

import { hasValue } from "../formats.js";
import { colorOf } from "./colors.js";

const FILLED_FRACTION = 0.8; // of a period's width

/** Draws a bar from zero to each value. `scaleOf(line)` returns the name of a line's scale. */
export function drawBars(plot, { bars }, panels, scaleOf) {
  const { ctx, bbox } = plot;
  ctx.save();
  ctx.beginPath();
  ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
  ctx.clip();
  for (const { lines } of panels)
    lines.forEach((line, place) => {
      const toY = (value) => plot.valToPos(value, scaleOf(line), true);
      ctx.fillStyle = colorOf(line.at);
      line.values.forEach((value, index) => {
        if (!hasValue(value)) return;
        const [left, right] = bars[index].map((time) => plot.valToPos(time, "x", true));
        const width = ((right - left) * FILLED_FRACTION) / lines.length;
        const x = left + ((right - left) * (1 - FILLED_FRACTION)) / 2 + place * width;
        ctx.fillRect(x, toY(0), Math.max(1, width), toY(value) - toY(0) || -1);
      });
    });
  ctx.restore();
}
