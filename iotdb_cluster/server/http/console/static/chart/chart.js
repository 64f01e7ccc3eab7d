// A line chart with a band between the lowest and highest values. It uses the global `uPlot`, loaded by index.html.

import { fill, make } from "../dom.js";
import { formatTime, hasValue, number, ticks } from "../formats.js";
import { timeZone } from "../zone.js";
import { drawBars } from "./bars.js";
import { axisStyle, axisWidth, placeTooltip, pngOf, sizeOf } from "./canvas.js";
import { colorOf, css } from "./colors.js";
import { drawEpisodes, episodeLines } from "./episodes.js";
import { gapsOf, runsOf } from "./gaps.js";
import { drawLanes, heightOfLanes } from "./lanes.js";
import { drawSteps } from "./lasting.js";
import { Legend } from "./legend.js";
import { addNavigation, addTouch } from "./navigation.js";
import { PANEL_PX_MIN, drawPanels, layOut, panelsOf, scaleRange, ticksOf, titleOf } from "./panels.js";
import { clampRange, labelOf } from "./picture.js";
import { tickTimes } from "./time_axis.js";

const COLORED_BANDS_MAX = 3; // more would hide the lines
const TOP_PX = 12;
const TIME_AXIS_PX = 44;
const LANE_LABEL_PX = [140, 100]; // space for lane names, without and with an axis
const DOT_SPACING_PX = 14; // a line has dots if its values are this far apart on average
const RUN_PX_MIN = 6; // a narrower run of values is drawn as dots
const CLIPPED_PX = 1; // a gap hides the line this close to it

export class Chart {
  /**
   * Creates a chart with its legend; the caller places its `elements`. `zoomed({ from, to })` reports a range that the
   * user chose; without it, the range is fixed. `actionOf` is passed to the legend.
   */
  constructor({ zoomed, actionOf = () => null }) {
    const parent = make("div", {
      class: "plot",
      tabIndex: zoomed && 0,
      role: "img",
      "aria-label": zoomed ? "Chart. Arrows move in time, + and - zoom." : "Chart",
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
    this.watching = new ResizeObserver(() => this.plot && this.resize());
    this.watching.observe(parent);
    if (zoomed) addNavigation(this, this.ending.signal);
    addEventListener("theme", () => this.picture && this.show(this.picture), { signal: this.ending.signal });
  }

  close() {
    this.ending.abort();
    this.watching.disconnect();
    this.plot?.destroy();
  }

  resize() {
    this.plot.setSize(sizeOf(this.parent));
    this.moveTo(this.picture);
  }

  /** Returns the height that the panels share. */
  panelsHeight() {
    return Math.max(1, sizeOf(this.parent).height - TOP_PX - TIME_AXIS_PX - heightOfLanes(this.lanes.length));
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
    layOut(this.panels, this.picture, this.panelsHeight());
    this.plot.setData(this.plot.data);
  }

  show(picture) {
    this.picture = picture;
    this.legend.show(picture);
    const lines = picture.lines.map((line, at) => ({ ...line, at })).filter((line) => !this.hidden.has(line.series.id));
    const drawn = lines.filter((line) => line.series.isNumber);
    this.lanes = lines.filter((line) => !line.series.isNumber);
    for (const line of drawn) line.gaps = line.isLasting ? [] : gapsOf(picture.times, line, picture.step);
    this.panels = panelsOf(drawn);
    const groups = [...this.panels.map((panel) => panel.lines), this.lanes];
    const members = groups.map((group) => group.map((line) => [line.series.id, line.at, line.isLasting]));
    const signature = JSON.stringify([members, Boolean(picture.bars)]);
    const theme = document.documentElement.dataset.theme;
    this.drawn = drawn;
    this.parent.style.setProperty("--lanes", `${heightOfLanes(this.lanes.length)}px`);
    this.parent.style.setProperty("--panels", `${this.panels.length * PANEL_PX_MIN + TOP_PX + TIME_AXIS_PX}px`);
    this.parent.setAttribute("aria-description", this.panels.map(titleOf).join("; "));
    this.parent.dataset.episodes = picture.episodes?.length ?? 0;
    layOut(this.panels, picture, this.panelsHeight());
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
    if (this.zoomed) addTouch(this.plot);
  }

  options() {
    const scaleOf = (line) => `y${this.panels.findIndex((panel) => panel.lines.includes(line))}`;
    const scales = {
      x: { time: true, range: () => [this.picture.from, this.picture.to] },
      position: { range: () => [0, 1] },
    };
    for (const index of this.panels.keys()) scales[`y${index}`] = { range: () => scaleRange(this.panels[index]) };
    const hasLines = this.drawn.length > 0;
    return {
      ...sizeOf(this.parent),
      ms: 1,
      padding: [
        TOP_PX,
        20,
        hasLines ? heightOfLanes(this.lanes.length) : 0,
        this.lanes.length ? LANE_LABEL_PX[Number(hasLines)] : 0,
      ],
      legend: { show: false },
      cursor: {
        y: false,
        drag: { x: Boolean(this.zoomed), y: false, setScale: false },
        points: { size: 7 },
        focus: { prox: 24 },
        bind: { dblclick: () => null },
      },
      focus: { alpha: 0.35 },
      scales,
      axes: this.axes(),
      series: [{}, ...this.drawn.map((line, index) => this.line(line, index, scaleOf(line)))],
      hooks: {
        drawAxes: [
          (plot) => drawEpisodes(plot, this.picture.episodes),
          (plot) => drawPanels(plot, this.panels),
          (plot) => (this.picture.bars ? drawBars(plot, this.picture, this.panels, scaleOf) : this.drawBands(plot)),
        ],
        draw: [
          (plot) => drawSteps(plot, this.picture, this.drawn),
          (plot) => drawLanes(plot, this.picture, this.lanes),
        ],
        setSelect: [(plot) => this.selected(plot)],
        setCursor: [(plot) => this.point(plot)],
        setSeries: [(_, index) => (this.nearest = index)],
      },
    };
  }

  /** Shows the values under the pointer in the legend, and that of the nearest line in the tooltip. */
  point(plot) {
    const index = plot.cursor.idx;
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
      episodeLines(this.picture.episodes, this.picture.times[index]),
    );
    placeTooltip(this.tooltip, plot);
  }

  /** Returns the indexes of a line's dots: all values if there are few, else those that its segments may not show. */
  dots(plot, line) {
    const runs = runsOf(line);
    const present = runs.flat();
    if (present.length * DOT_SPACING_PX < plot.width) return present;
    const xOf = (point) => plot.valToPos(this.picture.times[point], "x");
    return runs.flatMap((run, index) => {
      const [left, right] = [xOf(run[0]), xOf(run.at(-1))];
      if (right - left < RUN_PX_MIN) return run;
      const followsGap = (point) => index > 0 && xOf(point) - left < CLIPPED_PX;
      const precedesGap = (point) => index < runs.length - 1 && right - xOf(point) < CLIPPED_PX;
      return run.filter((point) => followsGap(point) || precedesGap(point));
    });
  }

  axes() {
    const panelTicks = () => ticksOf(this.panels, this.panelsHeight());
    return [
      {
        ...axisStyle(),
        space: 76,
        size: TIME_AXIS_PX,
        splits: (_, __, from, to, step) => tickTimes(from, to, step),
        values: (_, times, __, ___, step) => ticks(times, step),
      },
      {
        ...axisStyle(),
        scale: "position",
        show: this.panels.length > 0,
        size: axisWidth,
        splits: () => panelTicks().map(({ position }) => position),
        values: () => panelTicks().map(({ label }) => label),
      },
    ];
  }

  line({ series, isLasting, at: colorIndex }, index, scale) {
    return {
      label: series.id,
      scale,
      stroke: colorOf(colorIndex),
      width: 1.6,
      ...((this.picture.bars || isLasting) && { paths: () => null }),
      value: (_, value) => number(value),
      points: {
        show: false,
        filter: (plot) => (this.picture.bars ? null : this.dots(plot, this.drawn[index])),
        fill: colorOf(colorIndex),
        size: 5,
      },
      gaps: (plot) =>
        this.drawn[index].gaps.map(([before, after]) =>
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
      // Without an outline, the peak of a single window would be too faint to see.
      Object.assign(ctx, { strokeStyle: color, globalAlpha: 2.5 * alpha, lineWidth: 1, lineJoin: "bevel" });
      ctx.stroke();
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
    const { lows, highs, isLasting } = this.drawn[index];
    const runs = runsOf(this.drawn[index]);
    // A lasting value does not vary between its windows.
    for (const run of isLasting ? runs.flat().map((point) => [point]) : runs) {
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
  png() {
    const caption = ({ series, at }) => ({ text: `${labelOf(series)} ${series.unit}`, color: colorOf(at) });
    return pngOf(this.plot, [...this.drawn.map(caption), { text: `Times in ${timeZone()}`, color: css("--soft") }]);
  }
}
