// Loads the episodes that a chart shows as bands: those of its fields and devices.

import { hasAnyOf } from "../schema/tables.js";
import { toTimestamp } from "../server.js";
import { deviceName, listAlerts, readEpisodes, unlessDenied, watches, withTags } from "./episodes.js";

const BANDS_PER_ALERT_MAX = 1_000; // the latest ones

/** Returns the conditions that select a plan's devices in an alert, as far as their tags can. */
function deviceConditions(alert, source, { filters }, plan) {
  const ownName = (column) => alert.tags[source.tags.indexOf(column)];
  const allOf = (pairs) =>
    [...Map.groupBy(pairs, ([column]) => ownName(column))]
      .filter(([tag]) => tag !== undefined)
      .map(([tag, own]) =>
        hasAnyOf(
          tag,
          own.map(([, value]) => value),
        ),
      );
  const lines = new Set(plan.series.map((series) => allOf(series.filters).join(" AND ")));
  return [...allOf(filters), ...(lines.has("") ? [] : [`(${[...lines].join(" OR ")})`])];
}

/** Returns a test for the episodes of the selected devices. An alert has no attributes, so SQL cannot test those. */
function deviceTest(alert, { devices, tags }, { filters }) {
  if (filters.every(([column]) => tags.includes(column)) || devices.items.length < devices.total) return () => true;
  const selected = new Set(devices.items.map((values) => JSON.stringify(values.slice(0, alert.tags.length))));
  return ({ values }) => selected.has(JSON.stringify(values));
}

async function alertsOn(source, signal) {
  const isCharted = ({ field }) => field === null || source.fieldNames.includes(field);
  const alerts = (await listAlerts(signal)).filter((alert) => watches(alert, source.table) && isCharted(alert));
  return Promise.all(alerts.map((alert) => withTags(alert, signal)));
}

async function bandsOfAlert(alert, source, selection, plan, { from, to }, signal) {
  const [start, end] = [from, to].map((ms) => toTimestamp(ms, source.unitsPerMs));
  const conditions = [
    `"time" < ${end}`,
    `(end_time IS NULL OR end_time >= ${start})`,
    ...deviceConditions(alert, source, selection, plan),
  ];
  const { episodes } = await readEpisodes(alert, conditions, BANDS_PER_ALERT_MAX, signal);
  return episodes
    .filter(deviceTest(alert, source, selection))
    .map((episode) => ({ from: episode.from, to: episode.to, alert: alert.table_name, device: deviceName(episode) }));
}

/** Returns the episodes for a chart, in the form of `chart/episodes.js`. Only tables have alerts. */
export async function bandsOf(source, selection, plan, bounds, signal) {
  if (!source.table || !plan.series.length) return [];
  // A source is opened again every few minutes, which finds the new alerts.
  source.alerts ??= await alertsOn(source, signal);
  const bands = [];
  try {
    for (const alert of source.alerts)
      bands.push(...(await unlessDenied(bandsOfAlert(alert, source, selection, plan, bounds, signal), [])));
  } catch (error) {
    source.alerts = undefined; // one of them may have been dropped
    throw error;
  }
  return bands;
}
