// Loads the picture of a selection, for Explore and for the charts of screens.

import { bandsOf } from "../alerts/bands.js";
import { rangeAround } from "../chart/picture.js";
import { modeOf } from "./builder.js";
import { loadIncreases } from "./increases.js";
import { withLasting } from "./lasting_lines.js";
import { load } from "./points.js";
import { recentBounds } from "./ranges.js";
import { RANKINGS, paramsOf } from "./selection.js";
import { TableSource } from "./table_source.js";
import { TreeSource } from "./tree_source.js";

/** Opens the source of a selection. A screen passes the `chart` as it is stored, because its link can read no other. */
export function sourceOf(selection, signal, chart = undefined) {
  chart ??= String(paramsOf(selection.table ? { ...selection, paths: [] } : selection));
  return (selection.table ? TableSource : TreeSource).open(selection, [chart], signal);
}

/** Returns the `bounds` of a range, and for "all data" the `extent` from which they follow. */
export async function boundsOf(source, range, signal) {
  const extent = range.all ? await source.extent(signal) : [];
  if (extent.length) return { extent, bounds: rangeAround(Math.min(...extent), Math.max(...extent)) };
  return { extent, bounds: range.all || range.last ? recentBounds(range.last ?? "1h") : range };
}

export function planOf(source, selection, bounds, signal) {
  signal.throwIfAborted();
  const { page, by, count, ranking, period } = selection;
  const mode = modeOf(selection, source);
  if (mode === "top") return source.planTop(bounds, count, RANKINGS[ranking], signal);
  if (mode === "increase") return source.planIncrease(page, by, period, signal);
  return mode === "mean" ? source.planMean(page, by, signal) : source.planDevices(page);
}

/** Loads the parts of a picture that can change without a new point in its range: `newest` and `episodes`. */
export async function loadPresent(source, plan, bounds, signal) {
  const [newest, episodes] = await Promise.all([
    plan.isMean || !plan.series.length ? null : source.newest(plan, signal),
    bandsOf(source, plan, bounds, signal),
  ]);
  return { newest, episodes };
}

/** Loads the whole picture of a plan, which is drawn `width` pixels wide. */
export async function loadPicture(source, selection, plan, bounds, width, signal) {
  const [picture, present] = await Promise.all([
    plan.period
      ? loadIncreases(source, plan, bounds, signal)
      : load(source, plan, bounds, width, signal).then((loaded) =>
          withLasting(source, loaded, selection.drawing, signal),
        ),
    loadPresent(source, plan, bounds, signal),
  ]);
  return { ...picture, ...present };
}
