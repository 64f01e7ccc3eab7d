// Example statements for the selected model. Those for tables use the user's own tables.

import { isNumeric } from "../formats.js";
import { FUTURE_START_SQL } from "../present.js";
import { SYSTEM_DATABASE, filterConditions, isReference, listColumns, listTables, where } from "../schema/tables.js";
import { mayMaintain } from "../server.js";
import { sqlName } from "./vocabulary.js";

const TREE_EXAMPLES = [
  ["List series", "SHOW TIMESERIES root.** LIMIT 100"],
  ["Show the latest values", `SELECT LAST ** FROM root WHERE time < ${FUTURE_START_SQL} LIMIT 100`],
  ["Count series per database", "COUNT TIMESERIES root.** GROUP BY LEVEL = 1"],
];

/** Returns a query for the latest rows of a table, with one field or else all. `filters` are those of a chart. */
export async function latestRows(table, field, filters = []) {
  const columns = await listColumns(table);
  const time = columns.find(({ category }) => category === "TIME");
  const chosen = columns.filter((column) => column === time || column.category === "TAG" || column.name === field);
  const items = field ? chosen.map(({ name }) => sqlName(name)).join(", ") : "*";
  const tags = columns.filter(({ category }) => category === "TAG").map(({ name }) => sqlName(name));
  // An undated reference table has no time, and a saved query may have neither that nor tags.
  const keys = time ? [`${sqlName(time.name)} DESC`] : tags;
  const order = keys.length ? ` ORDER BY ${keys.join(", ")}` : "";
  return `SELECT ${items} FROM ${sqlName(table.name)}${where(filterConditions(filters))}${order} LIMIT 1000`;
}

async function tableExamples(table) {
  const columns = await listColumns(table);
  const names = (test) => columns.filter(test).map(({ name }) => sqlName(name));
  const [time] = names(({ category }) => category === "TIME");
  if (!time || isReference(table)) return [[`Rows of ${table.name}`, await latestRows(table)]];
  const [field] = names(({ type }) => isNumeric(type));
  const [tags, from] = [names(({ category }) => category === "TAG"), `FROM ${sqlName(table.name)}`];
  return [
    [`Latest rows of ${table.name}`, await latestRows(table)],
    field && [
      `Hourly mean of ${field}`,
      `SELECT date_bin(1h, ${time}) AS ${time}, avg(${field}) AS ${field}\n${from}\n` +
        "GROUP BY 1 ORDER BY 1 DESC LIMIT 168",
    ],
    tags.length && [
      "When each device last sent data",
      `SELECT ${tags.join(", ")}, max(${time}) AS last_seen\n${from}\nWHERE ${time} < ${FUTURE_START_SQL}\n` +
        `GROUP BY ${tags.join(", ")} ORDER BY last_seen`,
    ],
  ].filter(Boolean);
}

/** Returns [title, SQL] pairs for a table database, or for the tree if it is undefined. */
export async function examplesOf(database) {
  const running = (sql) => (mayMaintain() ? [["List running queries", sql]] : []);
  if (database === undefined) return [...TREE_EXAMPLES, ...running("SHOW QUERY PROCESSLIST")];
  const tables = database === SYSTEM_DATABASE ? [] : await listTables(database);
  const table = tables.find((each) => !isReference(each)) ?? tables[0];
  const first = table ? await tableExamples(table) : [["List databases", "SHOW DATABASES"]];
  return [...first, ["List tables", "SHOW TABLES DETAILS"], ...running("SHOW QUERIES")];
}
