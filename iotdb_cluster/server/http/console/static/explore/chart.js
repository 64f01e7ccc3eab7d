// A line chart with a band between the lowest and highest values. It uses the global `uPlot`, loaded by index.html.

import { number, numberTicks, ticks } from "../formats.js";
import { gapsOf } from "./gaps.js";
import { LANE_PX, drawLanes } from "./lanes.js";
import { lastNode, unquote } from "./paths.js";

const AXES_MAX = 4;
const NARROW_PX = 560;
const LANE_LABEL_PX = [72, 32, 16]; // space for lane names, by the number of axes
const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();
export const colorOf = (index) => css(`--line-${(index % 8) + 1}`);

/** Groups lines into axes by unit, or else by measurement name, which is b for avg(root.a.b). */
function scalesOf(lines) {
  const nameOf = ({ unit, path }) => unit || unquote(lastNode(path)).replace(/\)+$/, "");
  const names = [...new Set(lines.map(({ series }) => nameOf(series)))];
  return (series) => {
    const index = names.indexOf(nameOf(series));
    return { key: `y${Math.min(index, AXES_MAX - 1)}`, name: names[index] };
  };
}

/** Returns [minimum, maximum] of an axis, including the bands. */
function limits(lines) {
  let [min, max] = [Infinity, -Infinity];
  for (const line of lines) {
    for (const column of [line.lows ?? line.values, line.highs ?? line.values]) {
      for (const value of column) {
        if (value === null || value === undefined || !Number.isFinite(value)) continue;
        if (value < min) min = value;
        if (value > max) max = value;
      }
    }
  }
  if (min > max) return [0, 1];
  const margin = (max - min || Math.abs(max) || 1) * 0.06;
  return [min - margin, max + margin];
}

export class Chart {
  /** Creates a chart. `zoomed(from, to)` reports a selection, and `pointed(index)` the hovered time or null. */
  constructor(parent, { zoomed, pointed = () => {} }) {
    this.parent = parent;
    this.zoomed = zoomed;
    this.pointed = pointed;
    this.plot = null;
    this.picture = null;
    this.hidden = new Set();
    this.ending = new AbortController();
    this.watching = new ResizeObserver(() => this.plot && this.plot.setSize(this.size()));
    this.watching.observe(parent);
    addEventListener("theme", () => this.picture && this.show(this.picture), { signal: this.ending.signal });
  }

  close() {
    this.ending.abort();
    this.watching.disconnect();
    this.plot?.destroy();
  }

  size() {
    return { width: Math.max(200, this.parent.clientWidth), height: Math.max(160, this.parent.clientHeight) };
  }

  /** Hides the line of a series, or shows it again. */
  toggle(path) {
    if (!this.hidden.delete(path)) this.hidden.add(path);
    this.show(this.picture);
  }

  show(picture) {
    this.picture = picture;
    const lines = picture.lines
      .map((line, at) => ({ ...line, at }))
      .filter((line) => !this.hidden.has(line.series.path));
    const drawn = lines.filter((line) => line.series.isNumber);
    this.lanes = lines.filter((line) => !line.series.isNumber);
    const signature = JSON.stringify(
      [drawn, this.lanes].map((group) => group.map((line) => [line.series.path, line.at])),
    );
    const theme = document.documentElement.dataset.theme;
    this.drawn = drawn;
    this.gaps = drawn.map((line) => gapsOf(picture.times, line, picture.step));
    const data = [picture.times, ...drawn.map((line) => line.values)];
    if (this.plot && this.made === signature + theme + picture.raw) {
      this.plot.setData(data);
      return;
    }
    this.made = signature + theme + picture.raw;
    this.plot?.destroy();
    this.plot = new uPlot(this.options(), data, this.parent);
    addTouch(this.plot);
  }

  options() {
    const scaleOf = scalesOf(this.drawn);
    const groups = new Map();
    for (const line of this.drawn) {
      const { key, name } = scaleOf(line.series);
      if (!groups.has(key)) groups.set(key, { name, lines: [], paths: new Set() });
      groups.get(key).lines.push(line);
    }
    const scales = { x: { time: true, range: () => [this.picture.from, this.picture.to] } };
    for (const [key, group] of groups) {
      const paths = new Set(group.lines.map((line) => line.series.path));
      scales[key] = { range: () => limits(this.drawn.filter((line) => paths.has(line.series.path))) };
    }
    if (!groups.size) scales.y0 = { range: () => [0, 1] };
    return {
      ...this.size(),
      ms: 1,
      padding: [12, 8, this.lanes.length * LANE_PX, this.lanes.length ? (LANE_LABEL_PX[groups.size] ?? 0) : 0],
      legend: { show: false },
      cursor: { y: false, drag: { x: true, y: false, setScale: false }, points: { size: 7 }, focus: { prox: 24 } },
      focus: { alpha: 0.35 },
      scales,
      axes: this.axes(groups),
      series: [{}, ...this.drawn.map((line, index) => this.line(line, index, scaleOf(line.series).key))],
      hooks: {
        drawClear: [(plot) => this.drawBands(plot)],
        draw: [(plot) => drawLanes(plot, this.picture, this.lanes, css, colorOf)],
        setSelect: [(plot) => this.selected(plot)],
        setCursor: [(plot) => this.pointed(plot.cursor.idx ?? null)],
      },
    };
  }

  axes(groups) {
    const [ink, grid] = [css("--soft"), css("--grid")];
    const font = `12px ${css("--font")}`;
    const axisCount = this.parent.clientWidth < NARROW_PX ? 2 : AXES_MAX;
    const time = {
      stroke: ink,
      font,
      grid: { stroke: grid, width: 1 },
      ticks: { show: false },
      space: 76,
      size: 40,
      values: (_, times, __, ___, step) => ticks(times, step),
    };
    const others = [...groups].map(([scale, { name, lines }], index) => ({
      scale,
      font,
      side: index % 2 ? 1 : 3,
      show: index < axisCount,
      size: axisWidth,
      ticks: { show: false },
      stroke: groups.size > 1 && lines.length === 1 ? colorOf(lines[0].at) : ink,
      grid: { show: !index, stroke: grid, width: 1 },
      label: groups.size > 1 || lines[0].series.unit ? name : undefined,
      labelFont: font,
      labelSize: 18,
      labelGap: 2,
      values: (_, values, __, ___, step) => numberTicks(values, step),
    }));
    return [time, ...(others.length ? others : [{ scale: "y0", show: false }])];
  }

  line({ series, at: colorIndex }, index, scale) {
    return {
      label: series.path,
      scale,
      stroke: colorOf(colorIndex),
      width: 1.6,
      value: (_, value) => number(value),
      points: {
        show: (plot, _, first, last) => this.picture.raw && last - first < plot.bbox.width / devicePixelRatio / 8,
        size: 5,
      },
      gaps: (plot) =>
        this.gaps[index].map(([before, after]) =>
          [before, after].map((point) => Math.round(plot.valToPos(this.picture.times[point], "x", true))),
        ),
    };
  }

  /** Draws the band between each window's lowest and highest value, under the lines. */
  drawBands(plot) {
    const { ctx, bbox } = plot;
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    ctx.globalAlpha = 0.2;
    this.drawn.forEach((line, index) => {
      if (!line.lows) return;
      const breaks = new Set(this.gaps[index].map(([before]) => before));
      const scale = plot.series[index + 1].scale;
      ctx.fillStyle = colorOf(line.at);
      let run = [];
      const paint = () => {
        if (run.length > 1) {
          ctx.beginPath();
          for (const point of run)
            ctx.lineTo(
              plot.valToPos(this.picture.times[point], "x", true),
              plot.valToPos(line.highs[point], scale, true),
            );
          for (const point of run.reverse())
            ctx.lineTo(
              plot.valToPos(this.picture.times[point], "x", true),
              plot.valToPos(line.lows[point], scale, true),
            );
          ctx.fill();
        }
        run = [];
      };
      line.lows.forEach((low, timeIndex) => {
        if (low !== null && low !== undefined) run.push(timeIndex);
        if (breaks.has(timeIndex)) paint();
      });
      paint();
    });
    ctx.restore();
  }

  selected(plot) {
    const { left, width } = plot.select;
    if (width < 4) return;
    const [from, to] = [left, left + width].map((px) => plot.posToVal(px, "x"));
    plot.setSelect({ left: 0, width: 0, top: 0, height: 0 }, false);
    this.zoomed(from, to);
  }

  /** Renders the chart as a PNG image, with the names of its series below. */
  async png() {
    const source = this.plot.ctx.canvas;
    const copy = document.createElement("canvas");
    const line = 20 * devicePixelRatio;
    Object.assign(copy, { width: source.width, height: source.height + (this.drawn.length + 0.5) * line });
    const ctx = copy.getContext("2d");
    ctx.fillStyle = css("--card");
    ctx.fillRect(0, 0, copy.width, copy.height);
    ctx.drawImage(source, 0, 0);
    ctx.font = `${12 * devicePixelRatio}px ${css("--font")}`;
    this.drawn.forEach(({ series, at }, row) => {
      ctx.fillStyle = colorOf(at);
      ctx.fillText(`${series.path} ${series.unit}`, line, source.height + (row + 0.7) * line);
    });
    return new Promise((done) => copy.toBlob(done, "image/png"));
  }
}

/** Returns the width that an axis needs for its longest label. */
function axisWidth(plot, values, index, cycle) {
  const axis = plot.axes[index];
  if (cycle > 1) return axis._size;
  const longest = (values ?? []).reduce((best, label) => (label.length > best.length ? label : best), "");
  plot.ctx.font = axis.font[0];
  return Math.ceil(plot.ctx.measureText(longest).width / devicePixelRatio) + 14;
}

/** Lets a horizontal touch drag select a range, as a mouse drag does. */
function addTouch(plot) {
  let start = null;
  const pointerX = (event) =>
    Math.min(Math.max(0, event.clientX - plot.over.getBoundingClientRect().left), plot.over.clientWidth);
  const choose = (event, fire) => {
    const x = pointerX(event);
    plot.setSelect(
      { left: Math.min(start, x), width: Math.abs(x - start), top: 0, height: plot.over.clientHeight },
      fire,
    );
  };
  plot.over.addEventListener("pointerdown", (event) => event.pointerType === "touch" && (start = pointerX(event)));
  plot.over.addEventListener("pointermove", (event) => start !== null && choose(event, false));
  plot.over.addEventListener("pointerup", (event) => {
    if (start !== null) choose(event, true);
    start = null;
  });
  plot.over.addEventListener("pointercancel", () => (start = null));
}
