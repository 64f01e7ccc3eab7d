// Decides which lines of a picture last from one value to the next, and loads their values from before it.

import { readingsOf, seemLasting } from "../chart/lasting.js";
import { hasValue } from "../formats.js";
import { loadStep } from "./points.js";

const RECENT_READINGS = 30;
const GUESSES_MAX = 1_000;

const guesses = new Map(); // from the recent readings of a series, so that each zoom need not read them again

async function guessLasting(source, picture, line, signal) {
  const { series } = line;
  const shown = readingsOf(picture, line);
  if (!picture.step && shown.length >= RECENT_READINGS) return seemLasting(shown, series.isNumber);
  const key = JSON.stringify([source.table, series.id]);
  if (guesses.has(key)) return guesses.get(key);
  const { isLasting, isTypical } = await source.guessLasting(series, signal);
  if (guesses.size >= GUESSES_MAX) guesses.clear();
  if (isTypical) guesses.set(key, isLasting);
  return isLasting;
}

/** Returns a picture whose lines say whether they last. `drawing` is a key of DRAWINGS. */
export async function withLasting(source, loaded, drawing, signal) {
  const { plan, step, to } = loaded;
  if (plan.isMean) return loaded;
  const areLasting = await Promise.all(
    loaded.lines.map((line) => (drawing === "auto" ? guessLasting(source, loaded, line, signal) : drawing === "steps")),
  );
  const from = step ? Math.floor(loaded.from / step) * step : loaded.from;
  // What lasts after a window is its last value, and not its mean.
  const needsLasts = step > 0 && plan.series.some(({ isNumber }, index) => isNumber && areLasting[index]);
  const [picture, before] = await Promise.all([
    needsLasts ? loadStep(source, { ...plan, hasLasts: true }, loaded, step, signal) : loaded,
    areLasting.includes(true) ? source.newest(plan, signal, from) : null,
  ]);
  const lines = picture.lines.map((line, index) => {
    const value = areLasting[index] ? drawable(before.get(line.series.id)?.value, line.series) : undefined;
    const earlier = hasValue(value) && from < Date.now() ? { time: from, value } : undefined;
    return { ...line, isLasting: areLasting[index], earlier, loadedTo: to };
  });
  return { ...picture, lines };
}

function drawable(value, { isNumber, type }) {
  if (!hasValue(value)) return undefined;
  if (isNumber) return Number.isFinite(Number(value)) ? Number(value) : undefined;
  return type === "BOOLEAN" ? String(value) === "true" : value; // the tree returns last values as text
}
