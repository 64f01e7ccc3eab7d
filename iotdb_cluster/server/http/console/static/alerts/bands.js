// Loads the episodes that a chart shows as bands: those of its fields and devices.

import { chartSummary } from "../explore/requests.js";
import { deviceName, readChartedEpisodes, unlessDenied } from "./episodes.js";

const BANDS_PER_ALERT_MAX = 1_000; // the latest ones

async function bandsOfAlert(alert, source, { lines }, { from, to }, signal) {
  const selected = { bounds: { from, to }, lines, limit: BANDS_PER_ALERT_MAX };
  const episodes = await readChartedEpisodes(alert, source.charts, selected, signal);
  return episodes.map((each) => ({ from: each.from, to: each.to, alert: alert.table_name, device: deviceName(each) }));
}

/** Returns the episodes for a chart, in the form of `chart/episodes.js`. Only tables have alerts. */
export async function bandsOf(source, plan, bounds, signal) {
  if (!source.table || !plan.series.length) return [];
  // A source is opened again every few minutes, which finds the new alerts.
  source.alerts ??= (await chartSummary(source.charts, { kind: "Alerts" }, signal)).filter((alert) => alert.is_charted);
  const bands = [];
  try {
    for (const alert of source.alerts)
      bands.push(...(await unlessDenied(bandsOfAlert(alert, source, plan, bounds, signal), [])));
  } catch (error) {
    source.alerts = undefined; // one of them may have been dropped
    throw error;
  }
  return bands;
}
