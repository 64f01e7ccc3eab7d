// The chart's legend, with each line's statistics and its value under the pointer.

import { button, fill, make } from "../dom.js";
import { moment, number } from "../formats.js";
import { colorOf } from "./chart.js";
import { above } from "./paths.js";
import { lastTold } from "./series.js";

const there = (value) => value !== null && value !== undefined;

/** Returns the lowest, mean and highest value of a line, or empty strings if it is not numeric. */
function figures(line) {
  if (!line.series.isNumber) return ["", "", ""];
  const count = (at) => (line.counts ? Number(line.counts[at]) : 1);
  let [low, high, sum, points] = [Infinity, -Infinity, 0, 0];
  line.values.forEach((value, at) => {
    if (!there(value)) return;
    low = Math.min(low, line.lows?.[at] ?? value);
    high = Math.max(high, line.highs?.[at] ?? value);
    sum += value * count(at);
    points += count(at);
  });
  return points ? [low, Number((sum / points).toPrecision(5)), high].map(number) : ["", "", ""];
}

/** Returns a line's value at a time index, or a recent earlier value if it has none there. */
function valueAt(line, at) {
  for (let place = at; place >= 0 && place > at - 50; place--) if (there(line.values[place])) return line.values[place];
  return null;
}

/** Returns a series' legend colour. String series are neutral, because each value has its own colour. */
export const markOf = ({ series }, at) => (series.type === "TEXT" ? "var(--soft)" : colorOf(at));

const text = (value) => (value === null ? "–" : number(value));

export class Legend {
  /** `toggle(path)` hides a line or shows it again; `drop(path)` takes it out of the chart. */
  constructor(parent, { toggle, drop }) {
    Object.assign(this, { parent, toggle, drop });
  }

  show(picture, hidden) {
    this.picture = picture;
    this.cells = picture.lines.map(() => make("td", { class: "at" }));
    this.when = make("th", { class: "at" }, "newest");
    const rows = picture.lines.map((line, at) => {
      const { path, unit } = line.series;
      const off = hidden.has(path);
      const name = make(
        "button",
        {
          type: "button",
          class: "key",
          "aria-pressed": String(!off),
          title: off ? "show this line" : "hide this line",
          on: { click: () => this.toggle(path) },
        },
        make("span", { class: "mark", style: { "--mark": markOf(line, at) } }),
        make("span", { class: "above soft" }, above(path) && `${above(path)}.`),
        make("span", {}, path.slice(above(path).length && above(path).length + 1)),
        unit && make("span", { class: "soft" }, unit),
      );
      const [low, mean, high] = figures(line);
      const away = button(`Remove ${path}`, () => this.drop(path), { symbol: "close", bare: true, class: "quiet" });
      return make(
        "tr",
        { class: off ? "off" : "" },
        make("td", {}, name),
        this.cells[at],
        ...[low, mean, high].map((one) => make("td", {}, one)),
        make("td", {}, away),
      );
    });
    const head = make(
      "tr",
      {},
      make("th", {}, "series"),
      this.when,
      ...["lowest", "mean", "highest", ""].map((one) => make("th", {}, one)),
    );
    fill(this.parent, make("table", {}, make("thead", {}, head), make("tbody", {}, rows)));
    this.point(null);
  }

  /** Shows the values at a time index, or the newest ones for null. */
  point(at) {
    if (!this.picture) return;
    const place = at ?? this.picture.times.length - 1;
    this.when.textContent = at === null ? "newest" : moment(Math.round(this.picture.times[place] ?? 0));
    this.picture.lines.forEach(
      (line, of) => (this.cells[of].textContent = at === null ? newest(line) : text(valueAt(line, place))),
    );
  }
}

function newest({ series }) {
  const value = lastTold(series.path)?.value;
  return value === undefined ? "" : series.isNumber ? number(Number(value)) : String(value);
}
