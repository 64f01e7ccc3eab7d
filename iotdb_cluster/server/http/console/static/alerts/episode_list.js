// Loads the episodes of several alerts, and formats them as the rows of a list.

import { make } from "../dom.js";
import { formatSecond, hasValue, number, span } from "../formats.js";
import { chartLink, deviceName, readEpisodes, unlessDenied } from "./episodes.js";

export const IS_OPEN = "end_time IS NULL";
export const LATE_SECONDS_MIN = 60; // a shorter lag of an alert is normal

/** Returns the latest episodes that satisfy a condition, at most `limit` for each alert, and their `total`. */
export const collectEpisodes = (alerts, condition, limit, signal) =>
  mergeEpisodes(alerts, (alert) => unlessDenied(readEpisodes(alert, [condition], limit, signal), null));

/** Merges the results of `read(alert)`, which are { episodes, total }, or null if the alert cannot be read. */
export async function mergeEpisodes(alerts, read) {
  const all = { episodes: [], total: 0, totals: new Map() }; // `totals` lacks the alerts that the user may not read
  for (const alert of alerts) {
    const own = await read(alert);
    if (!own) continue;
    all.episodes.push(...own.episodes);
    all.total += own.total;
    all.totals.set(alert, own.total);
  }
  all.episodes.sort((a, b) => b.from - a.from);
  return all;
}

/** Returns why an alert's episodes may be incomplete, or null. `totals` are those of `collectEpisodes`. */
export function problemOf(alert, totals) {
  if (!totals.has(alert)) return "cannot be read";
  if (!["CURRENT", "REFRESHING"].includes(alert.state)) return `is ${alert.state.toLowerCase()}`;
  return alert.lag_seconds >= LATE_SECONDS_MIN ? `is ${span(alert.lag_seconds)} behind` : null;
}

export const durationText = ({ from, to }) => span(Math.max(0, (to ?? Date.now()) - from) / 1000);

export const worstText = ({ worst }) => (!hasValue(worst) ? "–" : typeof worst === "string" ? worst : number(worst));

export const EPISODE_HEADINGS = ["Device", "Alert", "Start", "Duration", "Worst"];

/** Returns the cells below EPISODE_HEADINGS. The device links to its chart, if the alert has `sourceTags`. */
export function episodeCells(episode) {
  const { alert, from, to } = episode;
  const [name, href] = [deviceName(episode) || alert.source_table, chartLink(episode)];
  return [
    href ? make("a", { href, title: "show the chart" }, name) : make("b", {}, name),
    [alert.table_name, make("small", {}, alert.condition)],
    formatSecond(from),
    to === null ? make("b", { class: "bad" }, `${durationText(episode)} so far`) : durationText(episode),
    worstText(episode),
  ];
}
