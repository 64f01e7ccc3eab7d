// A line chart with a band between the lowest and highest values. It uses the global `uPlot`, loaded by index.html.

import { fill, make } from "../dom.js";
import { formatTime, hasValue, number, numberTicks, ticks } from "../formats.js";
import { colorOf, css } from "./colors.js";
import { gapsOf } from "./gaps.js";
import { drawLanes, heightOfLanes } from "./lanes.js";
import { Legend } from "./legend.js";
import { addNavigation, addTouch } from "./navigation.js";
import { clampRange, labelOf } from "./picture.js";

const AXES_MAX = 4;
const COLORED_BANDS_MAX = 3; // more would hide the lines
const NARROW_PX = 560;
const LANE_LABEL_PX = [140, 100, 70]; // space for lane names, by the number of axes
const DOT_SPACING_PX = 14; // a line has dots if its values are this far apart on average

/** Groups lines into axes by their unit, or else by the name of their measurement. */
function scalesOf(lines) {
  const nameOf = ({ unit, axis }) => unit || axis;
  const names = [...new Set(lines.map(({ series }) => nameOf(series)))];
  return (series) => {
    const index = names.indexOf(nameOf(series));
    return { key: `y${Math.min(index, AXES_MAX - 1)}`, name: names[index] };
  };
}

/** Returns [minimum, maximum] of an axis for the visible times and their neighbors, including the bands. */
function limits(lines, { times, from, to }) {
  let [min, max] = [Infinity, -Infinity];
  for (const { lows, highs } of lines) {
    lows.forEach((low, index) => {
      if (!hasValue(low) || times[index + 1] < from || times[index - 1] > to) return;
      min = Math.min(min, low);
      max = Math.max(max, highs[index]);
    });
  }
  if (min > max) return [0, 1];
  const margin = (max - min > Math.abs(max) * 1e-12 ? max - min : Math.abs(max) || 1) * 0.06;
  return [min - margin, max + margin];
}

export class Chart {
  /**
   * Creates a chart with its legend; the caller places its `elements`. `zoomed({ from, to })` reports a range that the
   * user chose, and `actionOf` is passed to the legend.
   */
  constructor({ zoomed, actionOf = () => null }) {
    const parent = make("div", {
      class: "plot",
      tabIndex: 0,
      role: "img",
      "aria-label": "Chart. Arrows move in time, + and - zoom.",
    });
    this.parent = parent;
    this.zoomed = zoomed;
    this.legend = new Legend(make("div", { class: "legend" }), this, actionOf);
    this.elements = [parent, this.legend.parent];
    this.tooltip = make("div", { class: "tooltip card", hidden: true });
    this.nearest = null; // the line under the pointer, counted from 1
    this.plot = null;
    this.picture = null;
    this.hidden = new Set();
    this.ending = new AbortController();
    this.watching = new ResizeObserver(() => this.plot && this.plot.setSize(this.size()));
    this.watching.observe(parent);
    addNavigation(this, this.ending.signal);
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
  toggle(id) {
    if (!this.hidden.delete(id)) this.hidden.add(id);
    this.show(this.picture);
  }

  /** Dims all lines except that of a series, or none for null. */
  highlight(id) {
    this.plot.setSeries(this.drawn.findIndex((line) => line.series.id === id) + 1 || null, { focus: true });
  }

  /** Shows another range of the loaded data. */
  moveTo({ from, to }) {
    this.picture = { ...this.picture, from, to };
    this.plot.setData(this.plot.data);
  }

  show(picture) {
    this.picture = picture;
    this.legend.show(picture);
    const lines = picture.lines.map((line, at) => ({ ...line, at })).filter((line) => !this.hidden.has(line.series.id));
    const drawn = lines.filter((line) => line.series.isNumber);
    this.lanes = lines.filter((line) => !line.series.isNumber);
    const signature = JSON.stringify(
      [drawn, this.lanes].map((group) => group.map((line) => [line.series.id, line.at])),
    );
    const theme = document.documentElement.dataset.theme;
    this.drawn = drawn;
    this.parent.style.setProperty("--lanes", `${heightOfLanes(this.lanes.length)}px`);
    this.gaps = drawn.map((line) => gapsOf(picture.times, line, picture.step));
    const data = [picture.times, ...drawn.map((line) => line.values)];
    if (this.plot && this.made === signature + theme) {
      this.plot.setData(data);
      return;
    }
    this.made = signature + theme;
    this.nearest = null;
    this.plot?.destroy();
    this.plot = new uPlot(this.options(), data, this.parent);
    this.plot.over.append(this.tooltip);
    addTouch(this.plot);
  }

  options() {
    const scaleOf = scalesOf(this.drawn);
    const groups = new Map();
    for (const line of this.drawn) {
      const { key, name } = scaleOf(line.series);
      if (!groups.has(key)) groups.set(key, { name, lines: [] });
      groups.get(key).lines.push(line);
    }
    const scales = { x: { time: true, range: () => [this.picture.from, this.picture.to] } };
    for (const [key, group] of groups) {
      const ids = new Set(group.lines.map((line) => line.series.id));
      scales[key] = {
        range: () =>
          limits(
            this.drawn.filter((line) => ids.has(line.series.id)),
            this.picture,
          ),
      };
    }
    if (!groups.size) scales.y0 = { range: () => [0, 1] };
    return {
      ...this.size(),
      ms: 1,
      padding: [
        12,
        20,
        groups.size ? heightOfLanes(this.lanes.length) : 0,
        this.lanes.length ? (LANE_LABEL_PX[groups.size] ?? 0) : 0,
      ],
      legend: { show: false },
      cursor: {
        y: false,
        drag: { x: true, y: false, setScale: false },
        points: { size: 7 },
        focus: { prox: 24 },
        bind: { dblclick: () => null },
      },
      focus: { alpha: 0.35 },
      scales,
      axes: this.axes(groups),
      series: [{}, ...this.drawn.map((line, index) => this.line(line, index, scaleOf(line.series).key))],
      hooks: {
        drawClear: [(plot) => this.drawBands(plot)],
        draw: [(plot) => drawLanes(plot, this.picture, this.lanes)],
        setSelect: [(plot) => this.selected(plot)],
        setCursor: [(plot) => this.point(plot)],
        setSeries: [(_, index) => (this.nearest = index)],
      },
    };
  }

  /** Shows the values under the pointer in the legend, and that of the nearest line in the tooltip. */
  point({ cursor: { idx: index, left, top }, over }) {
    this.legend.point(index ?? null);
    const line = this.drawn[this.drawn.length === 1 ? 0 : this.nearest - 1];
    this.tooltip.hidden = !hasValue(line?.values[index]);
    if (this.tooltip.hidden) return;
    const [low, high] = [line.lows[index], line.highs[index]];
    fill(
      this.tooltip,
      make("div", { class: "soft" }, formatTime(this.picture.times[index] - this.picture.step / 2)),
      make("div", {}, labelOf(line.series)),
      make("b", {}, `${number(line.values[index])} ${line.series.unit} `),
      low < high && make("span", { class: "soft" }, `${number(low)} to ${number(high)}`),
    );
    const beside = (offset, size) => (offset > size / 2 ? `calc(${offset - 12}px - 100%)` : `${offset + 12}px`);
    this.tooltip.style.translate = `${beside(left, over.clientWidth)} ${beside(top, over.clientHeight)}`;
  }

  /** Returns the indexes of a line's dots: all values if there are few, else those that no segment connects. */
  dots(index, width) {
    const present = this.drawn[index].values.flatMap((value, point) => (hasValue(value) ? [point] : []));
    if (present.length * DOT_SPACING_PX < width) return present;
    const starts = new Set([present[0], ...this.gaps[index].map(([, after]) => after)]);
    return [...this.gaps[index].map(([before]) => before), present.at(-1)].filter((point) => starts.has(point));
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
      size: 44,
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
      label: series.id,
      scale,
      stroke: colorOf(colorIndex),
      width: 1.6,
      value: (_, value) => number(value),
      points: {
        show: false,
        filter: (plot) => this.dots(index, plot.width),
        fill: colorOf(colorIndex),
        size: 5,
      },
      gaps: (plot) =>
        this.gaps[index].map(([before, after]) =>
          [before, after].map((point) => Math.round(plot.valToPos(this.picture.times[point], "x", true))),
        ),
    };
  }

  /**
   * Draws the band between each window's lowest and highest value, under the lines. The bands of many lines merge
   * into one gray area, and only that of the line under the pointer has a color.
   */
  drawBands(plot) {
    if (!this.picture.step && !this.picture.hasMerged) return;
    const { ctx, bbox } = plot;
    const paint = (indexes, color, alpha) => {
      Object.assign(ctx, { fillStyle: color, globalAlpha: alpha });
      ctx.beginPath();
      for (const index of indexes) this.traceBand(plot, index);
      ctx.fill();
    };
    ctx.save();
    ctx.beginPath();
    ctx.rect(bbox.left, bbox.top, bbox.width, bbox.height);
    ctx.clip();
    const isCrowded = this.drawn.length > COLORED_BANDS_MAX;
    if (isCrowded) paint(this.drawn.keys(), css("--soft"), 0.1);
    for (const [index, line] of this.drawn.entries())
      if (!isCrowded || index === this.nearest - 1) paint([index], colorOf(line.at), 0.15);
    ctx.restore();
  }

  /** Adds the outline of a line's band to the canvas's current path. */
  traceBand(plot, index) {
    const { lows, highs } = this.drawn[index];
    const breaks = new Set(this.gaps[index].map(([before]) => before));
    const runs = [[]];
    lows.forEach((low, point) => {
      if (hasValue(low)) runs.at(-1).push(point);
      if (breaks.has(point)) runs.push([]);
    });
    for (const run of runs.filter(({ length }) => length)) {
      const spread = run.length === 1 ? [-3, 3] : [0]; // a single window becomes a bar
      const edge = (bounds) =>
        run.flatMap((point) =>
          spread.map((px) => [
            plot.valToPos(this.picture.times[point], "x", true) + px,
            plot.valToPos(bounds[point], plot.series[index + 1].scale, true),
          ]),
        );
      const [start, ...corners] = [...edge(highs), ...edge(lows).reverse()];
      plot.ctx.moveTo(...start);
      for (const corner of corners) plot.ctx.lineTo(...corner);
    }
  }

  selected(plot) {
    const { left, width } = plot.select;
    if (width < 4) return;
    const [from, to] = [left, left + width].map((px) => plot.posToVal(px, "x"));
    plot.setSelect({ left: 0, width: 0, top: 0, height: 0 }, false);
    const range = clampRange({ from, to });
    this.moveTo(range);
    this.zoomed(range);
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
      ctx.fillText(`${labelOf(series)} ${series.unit}`, line, source.height + (row + 0.7) * line);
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
