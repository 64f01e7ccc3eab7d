// Plots two numeric columns of a query result against each other, with a color for each value of a third column.

import { markOf } from "../chart/colors.js";
import { Scatter } from "../chart/scatter.js";
import { button, dropDown, fill, make, refill } from "../dom.js";
import { byName, countOf, hasValue, isNumeric, tagText } from "../formats.js";
import { fileName, save } from "../save.js";

const COLORS_MAX = 20;

const numericColumns = (columns) => columns.filter(({ type, cells }) => isNumeric(type) && cells.some(hasValue));
const canColor = ({ type, cells }) =>
  ["STRING", "TEXT", "BOOLEAN", "INT32", "INT64"].includes(type) && new Set(cells).size <= COLORS_MAX;

export const canScatter = (columns) => numericColumns(columns).length > 1;

/** Shows the plot with controls for its columns, and returns it. */
export function showScatter(parent, columns) {
  const numbers = numericColumns(columns);
  const labels = columns.filter(canColor);
  const controls = make("div", { class: "tools layout" });
  const legend = make("div", { class: "tools" });
  const scatter = new Scatter();
  fill(parent, controls, scatter.frame, legend);

  function draw(layout) {
    const { x, y, color } = layout;
    const points = x.cells
      .map((cell, row) => ({ x: Number(cell ?? NaN), y: Number(y.cells[row] ?? NaN), row }))
      .filter((point) => Number.isFinite(point.x) && Number.isFinite(point.y));
    const groups = [...Map.groupBy(points, ({ row }) => (color ? tagText(color.cells[row]) : ""))]
      .map(([name, members]) => ({ name, points: members }))
      .sort((a, b) => byName(a.name, b.name));
    const choice = (label, role, candidates) => {
      const choices = candidates.map((column) => [column, column?.name ?? "none"]);
      const list = dropDown(label, choices, layout[role], (column) => draw({ ...layout, [role]: column }));
      return make("span", { class: "roles" }, make("span", { class: "soft" }, label), list);
    };
    refill(
      controls,
      choice("X axis", "x", numbers),
      choice("Y axis", "y", numbers),
      labels.length > 0 && choice("Color", "color", [null, ...labels]),
      make("span", { class: "gap" }),
      button("Reset zoom", () => scatter.show(scatter.content)),
      button("PNG", async () => save(fileName("scatter", "png"), await scatter.png())),
    );
    const skipped = x.cells.length - points.length;
    const key = ({ name }, index) => {
      const mark = make("span", { class: "mark", style: { "--mark": markOf({ series: { isNumber: true } }, index) } });
      return make("span", { class: "key roles" }, mark, name);
    };
    fill(
      legend,
      color && groups.map(key),
      skipped > 0 && make("span", { class: "soft" }, `Not drawn: ${countOf(skipped, "row")} without two numbers.`),
    );
    scatter.show({ xName: x.name, yName: y.name, groups });
  }

  draw({ x: numbers[0], y: numbers[1], color: labels.find(({ type }) => !isNumeric(type)) ?? null });
  return scatter;
}
