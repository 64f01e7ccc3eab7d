// The chart's legend, with each line's statistics and its value under the pointer.

import { button, fill, make } from "../dom.js";
import { formatTime, number } from "../formats.js";
import { colorOf } from "./chart.js";
import { parentPath } from "./paths.js";
import { cachedNewest } from "./series.js";

const hasValue = (value) => value !== null && value !== undefined;

/** Returns the lowest, mean and highest value of a line, or empty strings if it is not numeric. */
function statistics(line) {
  if (!line.series.isNumber) return ["", "", ""];
  const count = (index) => (line.counts ? Number(line.counts[index]) : 1);
  let [low, high, sum, points] = [Infinity, -Infinity, 0, 0];
  line.values.forEach((value, index) => {
    if (!hasValue(value)) return;
    low = Math.min(low, line.lows?.[index] ?? value);
    high = Math.max(high, line.highs?.[index] ?? value);
    sum += value * count(index);
    points += count(index);
  });
  return points ? [low, Number((sum / points).toPrecision(5)), high].map(number) : ["", "", ""];
}

/** Returns a line's value at a time index, or a recent earlier value if it has none there. */
function valueAt(line, index) {
  for (let timeIndex = index; timeIndex >= 0 && timeIndex > index - 50; timeIndex--)
    if (hasValue(line.values[timeIndex])) return line.values[timeIndex];
  return null;
}

/** Returns a series' legend colour. String series are neutral, because each value has its own colour. */
export const markOf = ({ series }, index) => (series.type === "TEXT" ? "var(--soft)" : colorOf(index));

const text = (value) => (value === null ? "–" : number(value));

export class Legend {
  /** Creates the legend. `toggle(path)` hides or shows a line, and `drop(path)` removes it from the chart. */
  constructor(parent, { toggle, drop }) {
    Object.assign(this, { parent, toggle, drop });
  }

  show(picture, hidden) {
    this.picture = picture;
    this.cells = picture.lines.map(() => make("td", { class: "at" }));
    this.when = make("th", { class: "at" }, "newest");
    const rows = picture.lines.map((line, index) => {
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
        make("span", { class: "mark", style: { "--mark": markOf(line, index) } }),
        make("span", { class: "above soft" }, parentPath(path) && `${parentPath(path)}.`),
        make("span", {}, path.slice(parentPath(path).length && parentPath(path).length + 1)),
        unit && make("span", { class: "soft" }, unit),
      );
      const [low, mean, high] = statistics(line);
      const removeButton = button(`Remove ${path}`, () => this.drop(path), {
        symbol: "close",
        bare: true,
        class: "quiet",
      });
      return make(
        "tr",
        { class: off ? "off" : "" },
        make("td", {}, name),
        this.cells[index],
        ...[low, mean, high].map((label) => make("td", {}, label)),
        make("td", {}, removeButton),
      );
    });
    const head = make(
      "tr",
      {},
      make("th", {}, "series"),
      this.when,
      ...["lowest", "mean", "highest", ""].map((label) => make("th", {}, label)),
    );
    fill(this.parent, make("table", {}, make("thead", {}, head), make("tbody", {}, rows)));
    this.point(null);
  }

  /** Shows the values at a time index, or the newest ones for null. */
  point(index) {
    if (!this.picture) return;
    const timeIndex = index ?? this.picture.times.length - 1;
    this.when.textContent = index === null ? "newest" : formatTime(Math.round(this.picture.times[timeIndex] ?? 0));
    this.picture.lines.forEach(
      (line, lineIndex) =>
        (this.cells[lineIndex].textContent = index === null ? newest(line) : text(valueAt(line, timeIndex))),
    );
  }
}

function newest({ series }) {
  const value = cachedNewest(series.path)?.value;
  return value === undefined ? "" : series.isNumber ? number(Number(value)) : String(value);
}
