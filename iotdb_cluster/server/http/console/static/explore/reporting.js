// Shows above a fleet's chart how many of its devices are reporting, because a mean or a ranking hides the others.

import { button, fill, make, refill } from "../dom.js";
import { number, span } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { futureStart } from "../present.js";
import { pauseAfter, silenceEnd } from "./silent.js";

/** Returns how many of a source's devices are reporting, as { count, total, period }. `count` is null if unknown. */
export async function countReporting(source, { silence, until }, signal) {
  const from = (await silenceEnd(source, until, signal)) - silence;
  const count = Number.isFinite(from) ? await source.countReporting({ from, to: futureStart() }, signal) : 0;
  signal.throwIfAborted();
  const period = until === "now" ? `the last ${span(silence / 1000)}` : `the data's last ${span(silence / 1000)}`;
  return { count, total: Math.max(count, source.deviceCount), period };
}

export class Reporting {
  element = make("span", { class: "reporting" });
  dueAt = 0;

  /** Creates the count. `openList()` is called when the user clicks it. */
  constructor(openList) {
    this.openList = openList;
  }

  /** Removes the count, which no longer fits the selection. */
  clear() {
    fill(this.element);
  }

  /** Keeps the count current for the source that `currentSource()` returns. Returns a function that stops it. */
  follow(currentSource, selection) {
    const isLoaded = this.element.hasChildNodes();
    const refresh = (signal) => this.refresh(currentSource(), selection, signal);
    // A zoom must neither repeat the query nor put it off.
    const pause = () => Math.max(0, this.dueAt - Date.now());
    return keepCurrent(refresh, pause, { isLoaded });
  }

  async refresh(source, selection, signal) {
    const startedAt = Date.now();
    try {
      if (source.deviceCount < 2) return this.clear();
      const { count, total, period } = await countReporting(source, selection, signal);
      const text = count === null ? "too many to check" : `${number(count)} of ${number(total)} reporting in ${period}`;
      const options = { class: `link ${count === total ? "soft" : "warn"}`, title: "list the silent devices" };
      refill(this.element, button(text, this.openList, options));
    } finally {
      if (!signal.aborted) this.dueAt = Date.now() + pauseAfter(Date.now() - startedAt);
    }
  }
}
