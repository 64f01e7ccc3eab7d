// Reads the catalog of the table model, and writes its names and values as SQL.
//
// A table is { database, name }, and a column { name, type, category, comment }.

import { byName, tagText } from "../formats.js";
import { records, scalar, tuples } from "../server.js";
import { listing } from "./listing.js";

export const SYSTEM_DATABASE = "information_schema";
const CATALOG_ROWS_MAX = 20_000;
const KINDS = { "BASE TABLE": "table", "REFERENCE TABLE": "reference", "MATERIALIZED VIEW": "rollup", ALERT: "alert" };

export const quoteName = (name) => `"${name.replaceAll('"', '""')}"`;
export const quoteString = (text) => `'${text.replaceAll("'", "''")}'`;

/** Writes the name of a user or role for both dialects, with backquotes only if it needs them. */
export const accountName = (name) => (/^[A-Za-z_]\w*$/.test(name) ? name : `\`${name.replaceAll("`", "``")}\``);

/** Writes one word of a shell command, as Python's `shlex.quote` does. */
export const shellWord = (text) => (/^[\w@%+=:,./-]+$/.test(text) ? text : `'${text.replaceAll("'", `'"'"'`)}'`);

/** Returns the condition that a column has one of the values, which may include null. */
export function hasAnyOf(column, values) {
  const strings = values.filter((value) => value !== null).map(quoteString);
  const tests = [
    strings.length && (strings.length > 1 ? `IN (${strings.join(", ")})` : `= ${strings[0]}`),
    values.includes(null) && "IS NULL",
  ]
    .filter(Boolean)
    .map((test) => `${quoteName(column)} ${test}`);
  return tests.length > 1 ? `(${tests.join(" OR ")})` : tests[0];
}

/** Returns the conditions for a chart's filters, which are [column, value] pairs. */
export const filterConditions = (filters) =>
  [...Map.groupBy(filters, ([column]) => column)].map(([column, pairs]) =>
    hasAnyOf(
      column,
      pairs.map(([, value]) => value),
    ),
  );

const contains = (expression, text) => `strpos(lower(${expression}), lower(${quoteString(text)})) > 0`;

/** Returns whether a column describes devices, which tags and attributes do. */
export const isLabel = ({ category }) => category === "TAG" || category === "ATTRIBUTE";

/** Returns whether a table of `listTables` holds facts, which are shown as rows and never charted. */
export const isReference = ({ kind }) => kind === "reference";

const readCatalog = (sql, signal) => tuples(sql, CATALOG_ROWS_MAX, signal, SYSTEM_DATABASE);

/** Returns the names of the user's databases, without information_schema. */
export async function listDatabases(signal) {
  const names = (await readCatalog("SHOW DATABASES", signal)).map(([name]) => name);
  return names.filter((name) => name !== SYSTEM_DATABASE).sort(byName);
}

const inDatabase = (database) =>
  database === undefined ? `database <> '${SYSTEM_DATABASE}'` : `database = ${quoteString(database)}`;

/** Returns the tables and views of one database or of all, each with its `kind`. Alerts come last. */
export async function listTables(database, signal) {
  const sql = `SELECT database, table_name, table_type FROM tables WHERE ${inDatabase(database)}`;
  const tables = (await readCatalog(sql, signal)).map(([database, name, type]) => ({
    database,
    name,
    kind: KINDS[type] ?? "view",
    isSavedQuery: type === "VIEW",
  }));
  const rank = ({ kind }) => Number(kind === "alert");
  return tables.sort((a, b) => byName(a.database, b.database) || rank(a) - rank(b) || byName(a.name, b.name));
}

export async function listColumns({ database, name }, signal) {
  const columns = await readCatalog(`DESC ${quoteName(database)}.${quoteName(name)} DETAILS`, signal);
  return columns.map(([name, type, category, , comment]) => ({ name, type, category, comment }));
}

/** Returns the columns whose full name contains `text`, each with its `table`. */
export async function findColumns(text, signal) {
  const condition = `${inDatabase()} AND ${contains("concat(database, '.', table_name, '.', column_name)", text)}`;
  const sql = `SELECT database, table_name, column_name, datatype, category FROM columns WHERE ${condition}`;
  return (await readCatalog(sql, signal)).map(([database, table, name, type, category]) => ({
    table: { database, name: table },
    name,
    type,
    category,
  }));
}

/** Returns the listing of the distinct values of a tag or attribute, among the rows that satisfy `conditions`. */
export function listValues(table, column, conditions, signal) {
  const values = `SELECT DISTINCT ${quoteName(column)} FROM ${quoteName(table.name)}${where(conditions)}`;
  return listing(
    async (limit, offset) =>
      (await tuples(`${values} ORDER BY 1 LIMIT ${limit} OFFSET ${offset}`, limit, signal, table.database)).flat(),
    () => scalar(`SELECT count(*) FROM (${values})`, signal, table.database),
    tagText,
  );
}

/** Returns the listing of the values of a tag or attribute that contain `text`. */
export const findValues = (table, column, text, signal) =>
  listValues(table, column, text ? [contains(quoteName(column), text)] : [], signal);

/** Returns [column name, value] for the tags and attributes that contain `text`, in the first `limit` such devices. */
export async function findLabels(table, text, limit, signal) {
  if (table.isSavedQuery) return []; // a search would run its whole query
  const labels = (await listColumns(table, signal)).filter(isLabel);
  if (!labels.length) return [];
  const condition = labels.map(({ name }) => contains(quoteName(name), text)).join(" OR ");
  const devices = await records(
    `SHOW DEVICES FROM ${quoteName(table.name)} WHERE ${condition} LIMIT ${limit}`,
    limit,
    signal,
    table.database,
  );
  return labels.flatMap(({ name }) =>
    [...new Set(devices.map((device) => device[name]))]
      .filter((value) => value?.toLowerCase().includes(text.toLowerCase()))
      .sort(byName)
      .map((value) => [name, value]),
  );
}

export const where = (conditions) => (conditions.length ? `\nWHERE ${conditions.join("\n  AND ")}` : "");
