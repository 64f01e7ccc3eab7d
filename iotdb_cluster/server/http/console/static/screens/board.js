// Shows a screen: its open episodes and the numbers of reporting devices, and below them its charts.

import { EPISODE_HEADINGS, episodeCells, mergeEpisodes, problemOf } from "../alerts/episode_list.js";
import { readChartedEpisodes, withSourceTags } from "../alerts/episodes.js";
import { fill, grid, make, refill } from "../dom.js";
import { chartScalar, chartSummary } from "../explore/requests.js";
import { selectionOf } from "../explore/selection.js";
import { countOf, number } from "../formats.js";
import { RequestError } from "../server.js";
import { Tile } from "./tile.js";

export const POLL_MS = 10_000;
const EPISODES_SHOWN_MAX = 6;
const COLUMNS_MAX = 4;
const WALL_LINES_MAX = 4; // of episodes and of counts; a display cannot scroll

const lacksDevices = ({ reporting }) => reporting === null || (reporting?.count ?? Infinity) < reporting?.total;

function reportingLine({ subject, reporting }) {
  const line = (kind, figure, text) =>
    make(
      "div",
      { class: "count" },
      make("b", { class: kind }, figure),
      make("span", {}, text, make("small", {}, subject)),
    );
  if (reporting === undefined) return line("soft", "…", "counting devices");
  if (reporting === null) return line("warn", "?", "devices cannot be counted");
  const { count, total, period } = reporting;
  if (count === null) return line("soft", number(total), "devices, too many to check");
  const kind = count === 0 ? "bad" : count < total ? "warn" : "good";
  return line(kind, `${number(count)} of ${number(total)}`, `reporting in ${period}`);
}

/** Returns an alert's latest open episodes for some charts and their `total`, or null if the node refuses them. */
async function readOpenEpisodes(alert, charts, signal) {
  try {
    const episodes = await readChartedEpisodes(alert, charts, { limit: EPISODES_SHOWN_MAX }, signal);
    if (episodes.length < EPISODES_SHOWN_MAX) return { episodes, total: episodes.length };
    const request = { kind: "OpenEpisodeCount", database: alert.database, alert: alert.table_name };
    return { episodes, total: Number(await chartScalar(charts, request, signal)) };
  } catch (error) {
    if (!(error instanceof RequestError) || error.status !== 200) throw error;
    return null; // the board says that the alert cannot be read
  }
}

export class Board {
  episodes = make("section", { class: "card open", "aria-label": "Open episodes", hidden: true });
  counts = make("section", { class: "card counts", "aria-label": "Reporting devices", hidden: true });
  charts = make("div", { class: "panes" });
  elements = [make("div", { class: "status" }, this.episodes, this.counts), this.charts];
  tiles = new Map(); // by the URL parameters of their charts

  /** Creates an empty board. `controlsOf(chart)` returns the buttons of a chart; without it, the board has no links. */
  constructor(controlsOf = null) {
    this.controlsOf = controlsOf;
  }

  /** Shows these charts, and reloads the episodes. Charts that are already shown keep running. */
  async refresh(charts, signal) {
    signal.throwIfAborted();
    this.showCharts([...new Set(charts)]);
    const ofTables = charts.filter((chart) => selectionOf(new URLSearchParams(chart)).table);
    const listed = ofTables.length ? await chartSummary(ofTables, { kind: "Alerts", hasStates: true }, signal) : [];
    const alerts = [];
    for (const alert of listed) alerts.push(this.controlsOf ? await withSourceTags(alert, signal) : alert);
    const open = await mergeEpisodes(alerts, (alert) => readOpenEpisodes(alert, ofTables, signal));
    signal.throwIfAborted();
    this.showEpisodes(alerts, open);
  }

  /** Returns the time at which the chart that is furthest behind began its last load. */
  currentAt() {
    return Math.min(Date.now(), ...[...this.tiles.values()].map(({ loadedAt }) => loadedAt));
  }

  close() {
    this.showCharts([]);
    this.episodes.hidden = true;
  }

  showCharts(charts) {
    if (JSON.stringify(charts) === JSON.stringify([...this.tiles.keys()])) return;
    const earlier = this.tiles;
    const create = (chart) => new Tile(chart, this.controlsOf?.(chart), () => this.showCounts());
    this.tiles = new Map(charts.map((chart) => [chart, earlier.get(chart) ?? create(chart)]));
    for (const [chart, tile] of earlier) if (!this.tiles.has(chart)) tile.close();
    const columns = Math.min(COLUMNS_MAX, Math.ceil(Math.sqrt(charts.length)));
    this.charts.style.setProperty("--columns", columns);
    this.charts.style.setProperty("--rows", Math.ceil(charts.length / columns));
    fill(
      this.charts,
      [...this.tiles.values()].map(({ element }) => element),
    );
    for (const [chart, tile] of this.tiles) if (!earlier.has(chart)) tile.start();
    this.showCounts();
  }

  showCounts() {
    const keyOf = ({ subject, selection }) =>
      JSON.stringify([subject, selection.table, selection.silence, selection.until]);
    const distinct = new Map([...this.tiles.values()].map((tile) => [keyOf(tile), tile]));
    this.counts.hidden = !distinct.size;
    const all = [...distinct.values()];
    const isCut = !this.controlsOf && all.length > WALL_LINES_MAX;
    const shown = isCut ? all.toSorted((a, b) => lacksDevices(b) - lacksDevices(a)).slice(0, WALL_LINES_MAX) : all;
    const lacking = all.filter((tile) => !shown.includes(tile) && lacksDevices(tile)).length;
    const rest = `and ${number(all.length - shown.length)} more${lacking ? `, of which ${lacking} lack devices` : ""}`;
    fill(this.counts, shown.map(reportingLine), isCut && make("p", { class: lacking ? "warn" : "soft" }, rest));
  }

  /** Shows the open episodes. Their absence is good news only if there are alerts, and all of them run. */
  showEpisodes(alerts, { episodes, total, totals }) {
    const problems = alerts
      .filter((alert) => problemOf(alert, totals))
      .map((alert) => `The alert ${alert.table_name} ${problemOf(alert, totals)}.`);
    const title = total ? countOf(total, "open episode") : alerts.length ? "No open episodes" : "No alerts";
    const names = alerts.map(({ table_name: name }) => name).join(", ");
    const shown = episodes.slice(0, this.controlsOf ? EPISODES_SHOWN_MAX : WALL_LINES_MAX);
    this.episodes.hidden = !this.tiles.size;
    this.episodes.dataset.state = total ? "bad" : problems.length ? "warn" : alerts.length ? "good" : "none";
    refill(
      this.episodes,
      make("h2", {}, title),
      problems.length > 0 && make("p", { class: "warn" }, problems.join(" ")),
      total > 0
        ? grid(EPISODE_HEADINGS, shown.map(episodeCells))
        : make("p", { class: "soft" }, names ? `Alerts: ${names}` : "No readable alert watches these charts."),
      total > shown.length && make("p", { class: "soft" }, `and ${number(total - shown.length)} that began earlier`),
    );
  }
}
