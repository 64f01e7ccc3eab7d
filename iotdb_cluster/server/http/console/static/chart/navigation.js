// Zooms and pans a chart with the keyboard, the wheel and a double click.

import { debounce } from "../ticking.js";
import { clampRange } from "./picture.js";

const WHEEL_PX_PER_DOUBLING = 300;
const KEY_MOVES = { ArrowLeft: [-1, -1], ArrowRight: [1, 1], "+": [1, -1], "=": [1, -1], "-": [-2, 2] }; // in quarters

/** Returns a range that is twice as long, with the same center. */
export const zoomedOut = ({ from, to }) => clampRange({ from: from - (to - from) / 2, to: to + (to - from) / 2 });

/** Adds the listeners. The chart moves at once, and reports its range when a series of moves has ended. */
export function addNavigation(chart, signal) {
  const report = debounce(chart.zoomed);
  signal.addEventListener("abort", report.cancel);
  const listen = (name, rangeAfter) => {
    const listener = (event) => {
      const range = chart.plot && rangeAfter(event, chart.picture);
      if (!range) return;
      event.preventDefault();
      chart.moveTo(clampRange(range));
      report(clampRange(range));
    };
    chart.parent.addEventListener(name, listener, { signal, passive: false });
  };
  listen("dblclick", (_, range) => zoomedOut(range));
  listen("keydown", ({ key, ctrlKey, metaKey, altKey }, { from, to }) => {
    const [move, quarter] = [!(ctrlKey || metaKey || altKey) && KEY_MOVES[key], (to - from) / 4];
    return move && { from: from + move[0] * quarter, to: to + move[1] * quarter };
  });
  listen("wheel", ({ ctrlKey, clientX, deltaX, deltaY }, { from, to }) => {
    if (!ctrlKey && document.documentElement.scrollHeight > innerHeight) return null; // the wheel scrolls the page
    const { left, width } = chart.plot.over.getBoundingClientRect();
    const center = chart.plot.posToVal(clientX - left, "x");
    const [factor, shift] = [2 ** (deltaY / WHEEL_PX_PER_DOUBLING), (deltaX / width) * (to - from)];
    return { from: center + shift - (center - from) * factor, to: center + shift + (to - center) * factor };
  });
}

/** Lets a horizontal touch drag select a range, as a mouse drag does. */
export function addTouch(plot) {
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
