// Reads alerts and their episodes.
//
// An alert is a row of information_schema.alerts. An episode is { alert, from, to, values, worst }: `to` is null while
// it is open, and `values` are those of its device's tags.

import { linkTo } from "../address.js";
import { MINUTE } from "../explore/ranges.js";
import { chartTuples } from "../explore/requests.js";
import { tagText } from "../formats.js";
import { SYSTEM_DATABASE, listColumns, quoteName, where } from "../schema/tables.js";
import { DENIED, perMs, records, scalar, toMs, tuples } from "../server.js";

const ALERTS_MAX = 10_000;
const CONTEXT_MS_MIN = 30 * MINUTE; // that the chart of an episode shows on either side of it

/** Returns the alerts that the user can see. */
export const listAlerts = (signal) =>
  records("SELECT * FROM alerts ORDER BY database, table_name", ALERTS_MAX, signal, SYSTEM_DATABASE);

export const sqlName = (alert) => `${quoteName(alert.database)}.${quoteName(alert.table_name)}`;

/** Returns the result of a query, or `fallback` if the user lacks its privilege. */
export const unlessDenied = (query, fallback) =>
  query.catch((error) => {
    if (error.code !== DENIED) throw error;
    return fallback;
  });

const tagsOf = async (table, signal) =>
  (await listColumns(table, signal)).filter(({ category }) => category === "TAG").map(({ name }) => name);

/** Returns an alert with the names of its `tags`. The source has them in the same order, perhaps renamed. */
export const withTags = async (alert, signal) => ({
  ...alert,
  tags: await tagsOf({ database: alert.database, name: alert.table_name }, signal),
});

/** Returns an alert with the current names of its tags in the source, as `sourceTags`. */
export async function withSourceTags(alert, signal) {
  const source = { database: alert.source_database, name: alert.source_table };
  return { ...alert, sourceTags: source.name ? await unlessDenied(tagsOf(source, signal), null) : null };
}

/** Converts a row with the columns of an alert. */
export function episodeOf(alert, [time, ...cells], unitsPerMs) {
  const [end, worst] = cells.splice(-2);
  return { alert, from: toMs(time, unitsPerMs), to: end === null ? null : toMs(end, unitsPerMs), values: cells, worst };
}

/** Returns the `limit` latest episodes that satisfy the conditions, and their `total`, for an alert of `withTags`. */
export async function readEpisodes(alert, conditions, limit, signal) {
  const columns = ["time", ...alert.tags, "end_time", "worst"].map(quoteName).join(", ");
  const source = `FROM ${sqlName(alert)}${where(conditions)}`;
  const sql = `SELECT ${columns} ${source} ORDER BY 1 DESC LIMIT ${limit}`;
  const [rows, unitsPerMs] = [await tuples(sql, limit, signal, alert.database), await perMs()];
  const total = rows.length < limit ? rows.length : await scalar(`SELECT count(*) ${source}`, signal, alert.database);
  return { episodes: rows.map((row) => episodeOf(alert, row, unitsPerMs)), total: Number(total) };
}

/** Returns an alert's latest episodes for the devices of some charts. `selected` has the rest of the request. */
export async function readChartedEpisodes(alert, charts, selected, signal) {
  const request = { kind: "Episodes", database: alert.database, alert: alert.table_name, ...selected };
  const [rows, unitsPerMs] = [await chartTuples(charts, request, signal), await perMs()];
  return rows.map((row) => episodeOf(alert, row, unitsPerMs));
}

export const deviceName = ({ values }) => values.map(tagText).join(" · ");

/** Returns the link to the chart of an episode, or null if the user cannot read its source. */
export function chartLink({ alert, from, to, values }) {
  if (!alert.sourceTags) return null;
  const end = to ?? Date.now();
  const margin = Math.max(CONTEXT_MS_MIN, (end - from) / 2);
  const link = linkTo("explore", {
    database: alert.source_database,
    table: alert.source_table,
    field: alert.field ?? undefined,
    from: Math.floor(from - margin),
    to: Math.ceil(end + margin),
  });
  const filters = alert.sourceTags
    .slice(0, values.length)
    .map((tag, at) => ["where", JSON.stringify([tag, values[at]])]);
  return filters.length ? `${link}&${new URLSearchParams(filters)}` : link;
}
