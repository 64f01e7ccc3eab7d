// A scatter plot. It shows { xName, yName, groups }; a group is { name, points }, and a point { x, y }.

import { fill, make } from "../dom.js";
import { number, numberTicks } from "../formats.js";
import { axisStyle, axisWidth, placeTooltip, pngOf, sizeOf } from "./canvas.js";
import { colorOf } from "./colors.js";
import { withMargin } from "./panels.js";

const DOT_RADIUS_PX = 2.5;
const POINTER_PX = 16; // a point this close to the pointer gets the tooltip

export class Scatter {
  /** Creates an empty plot; the caller places its `frame`. */
  constructor() {
    this.frame = make("div", { class: "plot", role: "img" });
    this.tooltip = make("div", { class: "tooltip card", hidden: true });
    this.plot = null;
    this.ending = new AbortController();
    this.watching = new ResizeObserver(() => this.plot?.setSize(sizeOf(this.frame)));
    this.watching.observe(this.frame);
    addEventListener("theme", () => this.show(this.content), { signal: this.ending.signal });
    this.frame.addEventListener("dblclick", () => this.show(this.content));
  }

  close() {
    this.ending.abort();
    this.watching.disconnect();
    this.plot?.destroy();
  }

  show(content) {
    this.content = content;
    const points = content.groups.flatMap((group) => group.points);
    const rangeOf = (axis) =>
      withMargin([
        points.reduce((min, point) => Math.min(min, point[axis]), Infinity),
        points.reduce((max, point) => Math.max(max, point[axis]), -Infinity),
      ]);
    const axis = (label) => ({
      ...axisStyle(),
      label,
      labelSize: 20,
      values: (_, values, __, ___, step) => numberTicks(values, step),
    });
    const options = {
      ...sizeOf(this.frame),
      padding: [12, 20, 0, 0],
      legend: { show: false },
      cursor: { drag: { x: true, y: true, dist: 4 }, points: { show: false }, bind: { dblclick: () => null } },
      scales: { x: { time: false }, y: { range: (_, min, max) => [min, max] } },
      axes: [
        { ...axis(content.xName), space: 76, size: 28 },
        { ...axis(content.yName), size: axisWidth },
      ],
      series: [{}, { paths: () => null, points: { show: false } }],
      hooks: { draw: [(plot) => this.drawPoints(plot)], setCursor: [(plot) => this.point(plot)] },
    };
    this.frame.setAttribute("aria-label", `${content.yName} against ${content.xName}`);
    this.plot?.destroy();
    // uPlot needs ascending, distinct x values, so it gets only the corners and provides the axes and zooming.
    this.plot = new uPlot(options, [rangeOf("x"), rangeOf("y")], this.frame);
    this.plot.over.append(this.tooltip);
  }

  drawPoints(plot) {
    const { ctx, bbox } = plot;
    const radius = DOT_RADIUS_PX * devicePixelRatio;
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    this.content.groups.forEach(({ points }, index) => {
      Object.assign(ctx, { fillStyle: colorOf(index), globalAlpha: 0.7 });
      for (const { x, y } of points) {
        ctx.beginPath();
        ctx.arc(plot.valToPos(x, "x", true), plot.valToPos(y, "y", true), radius, 0, 2 * Math.PI);
        ctx.fill();
      }
    });
    ctx.restore();
  }

  /** Shows the point that is nearest to the pointer in the tooltip. */
  point(plot) {
    const { left, top } = plot.cursor;
    let nearest = null;
    for (const { name, points } of left < 0 ? [] : this.content.groups) {
      for (const { x, y } of points) {
        const distance = Math.hypot(plot.valToPos(x, "x") - left, plot.valToPos(y, "y") - top);
        if (distance < (nearest?.distance ?? POINTER_PX)) nearest = { name, x, y, distance };
      }
    }
    this.tooltip.hidden = !nearest;
    if (!nearest) return;
    fill(
      this.tooltip,
      make("div", { class: "soft" }, nearest.name),
      make("div", {}, `${this.content.xName} `, make("b", {}, number(nearest.x))),
      make("div", {}, `${this.content.yName} `, make("b", {}, number(nearest.y))),
    );
    placeTooltip(this.tooltip, plot);
  }

  png() {
    const captions = this.content.groups.map(({ name }, index) => ({ text: name, color: colorOf(index) }));
    return pngOf(this.plot, captions);
  }
}
