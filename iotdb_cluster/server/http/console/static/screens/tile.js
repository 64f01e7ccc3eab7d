// One chart of a screen, which keeps itself and its number of reporting devices current.

import { Chart } from "../chart/chart.js";
import { fill, make } from "../dom.js";
import { modeOf } from "../explore/builder.js";
import { boundsOf, loadPicture, planOf, sourceOf } from "../explore/loading.js";
import { RECENT_RANGES, rangeOf } from "../explore/ranges.js";
import { countReporting } from "../explore/reporting.js";
import { MODES, RANKINGS, selectionOf } from "../explore/selection.js";
import { futureWarning, showSilent } from "../explore/silent.js";
import { formatSecond, number, tagText } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { NodeUnreachable } from "../server.js";

const DEFAULT_RANGE = { last: "1d" };
// A screen's charts wait for each other, so the duration of a load overstates its cost.
const [PAUSE_MS_MIN, PAUSE_MS_MAX, PAUSE_FACTOR] = [10_000, 60_000, 2];

function rangeText({ last, all, from, to }) {
  if (last) return `last ${RECENT_RANGES.find(([name]) => name === last)[1]}`;
  return all ? "all data" : `${formatSecond(from)} to ${formatSecond(to)}`;
}

function modeText(mode, { by, count, ranking, period }) {
  if (mode === "top") return `${count} with the ${RANKINGS[ranking].text}`;
  const text = mode === "increase" ? `increase per ${period}` : MODES.find(([name]) => name === mode)[1].toLowerCase();
  return by && ["mean", "increase"].includes(mode) ? `${text} by ${by}` : text;
}

export class Tile {
  reporting = undefined; // the result of `countReporting`, or null if the chart has failed
  loadedAt = Date.now();
  chart = new Chart({});
  details = make("span", { class: "soft" });
  message = make("div", { class: "message" });
  silent = make("div", { class: "silent" });

  /** Creates the tile of a chart's URL parameters. `changed()` is called when `reporting` may have changed. */
  constructor(text, controls, changed) {
    const params = new URLSearchParams(text);
    Object.assign(this, { text, selection: selectionOf(params), range: rangeOf(params) ?? DEFAULT_RANGE, changed });
    const { table, fields, filters, paths } = this.selection;
    const filterTexts = filters.map(([column, value]) => `${column} = ${tagText(value)}`);
    this.title = table ? `${table.name}${fields.length ? `: ${fields.join(", ")}` : ""}` : paths.join(", ");
    this.subject = [this.title, ...filterTexts].join(" · ");
    const heading = make("div", { class: "title" }, make("h2", { title: this.subject }, this.subject), this.details);
    this.element = make(
      "section",
      { class: "stage pane card", data: { shows: "message" }, "aria-label": this.subject },
      make("div", { class: "tools" }, heading, controls),
      this.message,
      this.chart.elements,
      this.silent,
    );
  }

  /** Begins to load. The element must be on the page, because its width selects the windows. */
  start() {
    this.stop = keepCurrent(
      (signal) => this.refresh(signal),
      () => Math.min(PAUSE_MS_MAX, Math.max(PAUSE_MS_MIN, PAUSE_FACTOR * (this.tookMs ?? 0))),
    );
  }

  close() {
    this.stop();
    this.chart.close();
  }

  /** Reloads everything, which finds late points and new devices. An error of this chart leaves the others running. */
  async refresh(signal) {
    const startedAt = Date.now();
    try {
      await this.load(signal);
    } catch (error) {
      if (signal.aborted || error instanceof NodeUnreachable) throw error;
      this.reporting = null;
      this.element.dataset.shows = "message";
      fill(this.message, make("p", { class: "wrong", role: "alert" }, `This chart cannot be shown: ${error.message}`));
    }
    Object.assign(this, { loadedAt: startedAt, tookMs: Date.now() - startedAt });
    this.changed();
  }

  async load(signal) {
    const { selection, range } = this;
    const source = await sourceOf(selection, signal, this.text);
    const mode = modeOf(selection, source);
    const details = [modeText(mode, selection)];
    const warning = await futureWarning(source, signal);
    this.reporting = await countReporting(source, selection, signal);
    if (mode === "silent") {
      this.silent.dataset.page ??= 0;
      await showSilent(this.silent, source, selection, null, signal);
      this.element.dataset.shows = "silent";
      fill(this.message, warning);
    } else {
      const { bounds } = await boundsOf(source, range, signal);
      const plan = await planOf(source, selection, bounds, signal);
      const picture = await loadPicture(source, selection, plan, bounds, this.element.clientWidth, signal);
      signal.throwIfAborted();
      const isEmpty = !picture.times.length && !picture.lines.some(({ earlier }) => earlier);
      this.element.dataset.shows = "chart";
      // A link reads nothing after a fixed range, so it does not know the newest values.
      this.chart.show("to" in range ? { ...picture, newest: null } : picture);
      fill(this.message, isEmpty && make("p", { class: "warn" }, "No points in this range."), warning);
      const { size, total } = plan.paging ?? {};
      details.push(rangeText(range), total > size && `only ${number(size)} of ${number(total)}`);
    }
    fill(this.details, details.filter(Boolean).join(" · "));
  }
}
