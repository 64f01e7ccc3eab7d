// Draws each string or boolean series as a lane below the chart, with one block per run of equal values.

import { gapsOf } from "./gaps.js";
import { lastNode, unquote } from "./paths.js";

export const LANE_PX = 24;

const colorIndexes = new Map(); // string -> colour index, stable while the page is open

function shade(value, line, css, colorOf) {
  if (typeof value === "boolean") return value ? colorOf(line.at) : css("--soft");
  if (!colorIndexes.has(value)) colorIndexes.set(value, colorIndexes.size);
  return colorOf(colorIndexes.get(value));
}

/** Returns a lane's blocks. Each ends where the next begins, or at its last point if a gap follows. */
function blocks({ times, step, to }, line) {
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

export function drawLanes(plot, picture, lanes, css, colorOf) {
  const { ctx, bbox } = plot;
  const scale = devicePixelRatio;
  const height = (LANE_PX - 6) * scale;
  const bottom = plot.ctx.canvas.height;
  ctx.save();
  ctx.font = `${11 * scale}px ${css("--font")}`;
  ctx.textBaseline = "middle";
  ctx.textAlign = "left";
  lanes.forEach((line, lane) => {
    const top = bottom - (lanes.length - lane) * LANE_PX * scale + 2 * scale;
    for (const { value, from, to } of blocks(picture, line)) {
      const left = Math.max(bbox.left, plot.valToPos(from, "x", true));
      const width = Math.max(2 * scale, Math.min(bbox.left + bbox.width, plot.valToPos(to, "x", true)) - left - scale);
      ctx.globalAlpha = value === false ? 0.1 : 0.3;
      ctx.fillStyle = shade(value, line, css, colorOf);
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
    ctx.fillStyle = css("--soft");
    ctx.textAlign = "right";
    ctx.fillText(unquote(lastNode(line.series.path)).slice(0, 10), bbox.left - 6 * scale, top + height / 2);
    ctx.textAlign = "left";
  });
  ctx.restore();
}
