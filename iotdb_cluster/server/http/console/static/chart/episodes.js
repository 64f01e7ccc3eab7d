// Draws the episodes of alerts as bands behind a chart's lines. An episode is { from, to, alert, device }, where `to`
// is null while it is open.

import { make } from "../dom.js";
import { css } from "./colors.js";

const BAND_PX_MIN = 3;
const EDGE_PX = 3;
const LABEL_PX = 10; // it fits above the plot, where it hides no line
const NAMED_MAX = 3; // episodes in a tooltip

const endOf = ({ to }) => to ?? Date.now();
const nameOf = ({ alert, device }) => (device ? `${alert}: ${device}` : alert);

/** Returns the bands as { left, right, episodes } in canvas pixels. Overlapping episodes share one. */
function bandsIn(plot, episodes) {
  const { left: first, width } = plot.bbox;
  const bands = [];
  for (const episode of episodes.toSorted((a, b) => a.from - b.from)) {
    const [start, end] = [episode.from, endOf(episode)].map((time) => plot.valToPos(time, "x", true));
    if (end < first || start > first + width) continue;
    const left = Math.max(first, start);
    const right = Math.min(first + width, Math.max(end, left + BAND_PX_MIN * devicePixelRatio));
    const last = bands.at(-1);
    if (last && left <= last.right) {
      last.right = Math.max(last.right, right);
      last.episodes.push(episode);
    } else bands.push({ left, right, episodes: [episode] });
  }
  return bands;
}

/** Returns the possible labels of a band, the most informative first. */
function labelsOf({ episodes }) {
  const alerts = [...new Set(episodes.map(({ alert }) => alert))].join(", ");
  return [episodes.length === 1 ? nameOf(episodes[0]) : `${alerts}: ${episodes.length} episodes`, alerts];
}

export function drawEpisodes(plot, episodes = []) {
  const { ctx, bbox } = plot;
  ctx.save();
  const font = `600 ${LABEL_PX * devicePixelRatio}px ${css("--font")}`;
  Object.assign(ctx, { fillStyle: css("--bad"), font, textAlign: "left", textBaseline: "bottom" });
  for (const band of bandsIn(plot, episodes)) {
    const width = band.right - band.left;
    ctx.globalAlpha = 0.11;
    ctx.fillRect(band.left, bbox.top, width, bbox.height);
    ctx.globalAlpha = 1;
    ctx.fillRect(band.left, bbox.top, width, EDGE_PX * devicePixelRatio);
    const label = labelsOf(band).find((text) => ctx.measureText(text).width <= width);
    if (label) ctx.fillText(label, band.left, bbox.top);
  }
  ctx.restore();
}

/** Returns the lines of a tooltip that name the episodes at a time. */
export function episodeLines(episodes = [], time) {
  const current = episodes.filter((episode) => episode.from <= time && time <= endOf(episode));
  const names = current.slice(0, NAMED_MAX).map(nameOf);
  if (current.length > NAMED_MAX) names.push(`and ${current.length - NAMED_MAX} more`);
  return names.map((name) => make("div", { class: "bad" }, name));
}
