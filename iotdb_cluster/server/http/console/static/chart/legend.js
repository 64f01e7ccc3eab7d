// The chart's legend, with each line's statistics and its value under the pointer.

import { button, make, refill } from "../dom.js";
import { age, countOf, formatTime, hasValue, number } from "../formats.js";
import { markOf } from "./colors.js";
import { lastingRuns } from "./lasting.js";
import { labelOf } from "./picture.js";

const LOOKBACK_MAX = 50; // times that are searched for a line's value before the pointer
const OVERDUE_INTERVALS = 3;
const OVERDUE_MS_MIN = 60_000;

/** Returns the cell with the age of a line's newest value, marked if several of its usual intervals have passed. */
function ageCell({ series, values }, { times, step, newest, plan, bars }) {
  const drawn = times.filter((_, index) => hasValue(values[index]));
  const isMean = plan?.isMean && !bars && drawn.length > 0;
  const time = isMean ? Math.min(Date.now(), drawn.at(-1) + step / 2) : newest?.get(series.id)?.time;
  if (time === undefined) return make("td", { class: "age" });
  const interval = drawn.length > 1 ? (drawn.at(-1) - drawn[0]) / (drawn.length - 1) : step;
  const isOverdue = Date.now() - time > Math.max(OVERDUE_MS_MIN, OVERDUE_INTERVALS * interval);
  return make("td", { class: `age ${isOverdue ? "warn" : "soft"}`, title: formatTime(time) }, age(time));
}

/** Returns the lowest, mean and highest value of a line, or empty strings if it is not numeric. */
function statistics(line, picture) {
  const { series, values, lows, highs, counts, earlier } = line;
  if (!series.isNumber) return ["", "", ""];
  let [low, high, sum, points] = [earlier?.value ?? Infinity, earlier?.value ?? -Infinity, 0, 0];
  values.forEach((value, index) => {
    if (!hasValue(value)) return;
    low = Math.min(low, lows[index]);
    high = Math.max(high, highs[index]);
    sum += value * counts[index];
    points += counts[index];
  });
  const runs = line.isLasting ? lastingRuns(picture, line) : [];
  const duration = runs.reduce((total, { from, to }) => total + (to - from), 0);
  const integral = runs.reduce((total, { value, from, to }) => total + value * (to - from), 0);
  if (duration) return [low, integral / duration, high].map(number);
  return points ? [low, sum / points, high].map(number) : ["", "", ""];
}

export class Legend {
  /** Creates the legend of a chart. `actionOf(series)` may return { label, symbol, run } for a button in its row. */
  constructor(parent, chart, actionOf) {
    Object.assign(this, { parent, chart, actionOf });
  }

  /** Shows the lines of a picture. Its optional `newest` maps the ids of series to { time, value }. */
  show(picture) {
    this.picture = picture;
    this.cells = picture.lines.map(() => make("td", { class: "at" }));
    this.when = make("th", { class: "at" });
    const headings = ["", "lowest", "mean", "highest", ""].map((label) => make("th", {}, label));
    const title = make("th", {}, countOf(picture.lines.length, "series", "series"));
    const head = make("thead", {}, make("tr", {}, title, this.when, headings));
    refill(
      this.parent,
      make(
        "table",
        {},
        head,
        make(
          "tbody",
          {},
          picture.lines.map((line, index) => this.row(line, index)),
        ),
      ),
    );
    this.point(null);
  }

  row(line, index) {
    const { id, prefix, name, unit } = line.series;
    const isHidden = this.chart.hidden.has(id);
    const key = make(
      "button",
      {
        type: "button",
        class: "key",
        "aria-pressed": String(!isHidden),
        title: `${isHidden ? "Show" : "Hide"} ${labelOf(line.series)}`,
        on: { click: () => this.chart.toggle(id) },
      },
      make("span", { class: "mark", style: { "--mark": markOf(line, index) } }),
      make("span", { class: "above soft" }, prefix),
      make("span", {}, name),
      unit && make("span", { class: "soft" }, unit),
    );
    const action = this.actionOf(line.series);
    const on = { pointerenter: () => this.chart.highlight(id), pointerleave: () => this.chart.highlight(null) };
    return make(
      "tr",
      { class: isHidden ? "off" : "", on },
      make("td", {}, key),
      this.cells[index],
      ageCell(line, this.picture),
      statistics(line, this.picture).map((text) => make("td", {}, text)),
      make("td", {}, action && button(action.label, action.run, { symbol: action.symbol, bare: true, class: "quiet" })),
    );
  }

  /** Shows the values at a time index, or the final ones for null. */
  point(index) {
    if (!this.picture) return;
    const { times, step, lines, newest, bars } = this.picture;
    const lookback = bars ? 0 : LOOKBACK_MAX;
    const isPointing = hasValue(times[index]);
    this.parent.classList.toggle("pointing", isPointing);
    this.when.textContent = isPointing ? formatTime(times[index] - step / 2) : newest ? "newest" : "last";
    lines.forEach(({ series, values, lasts, isLasting, earlier }, row) => {
      const candidates = !isPointing
        ? values
        : isLasting
          ? [earlier?.value, ...values.slice(0, index + 1).map((value, at) => lasts[at] ?? value)]
          : values.slice(Math.max(0, index - lookback), index + 1);
      const value = newest && !isPointing ? newest.get(series.id)?.value : candidates.findLast(hasValue);
      this.cells[row].textContent = hasValue(value) ? number(value) : "–";
    });
  }
}
