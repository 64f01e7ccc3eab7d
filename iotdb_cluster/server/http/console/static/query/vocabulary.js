// The keywords, functions and names of the selected model, for highlighting and completion.
//
// A vocabulary has `keywords` and `candidates(context)`, which returns { name, kind, text }: what the user types, what
// it is, and the SQL to insert if that differs. The context has the `statement` at the caret, its text `before` the
// name that is being typed, and the `qualifier` before that name's last dot, or null. `columnsOf(statement)` returns
// the columns of the tables that a statement reads.

import { lastNode, unquote } from "../schema/paths.js";
import { SYSTEM_DATABASE, listColumns, listDatabases, listTables, quoteName } from "../schema/tables.js";
import { call, records } from "../server.js";
import { tokens } from "./statements.js";

const NODES_MAX = 10_000;
const [CACHE_MS, CACHE_ENTRIES_MAX] = [30_000, 100];
const MENTIONED_TABLES_MAX = 10;
const TABLE_KEYWORDS = new Set(
  `ADD ALL ALTER ANALYZE AND ANY ARRAY AS ASC ASOF AT ATTRIBUTE BETWEEN BLOB BOOLEAN BY CASE CAST COLUMN COMMENT
  CONSTANT CREATE CROSS CUBE DATABASE DATABASES DATE DELETE DESC DETAILS DEVICES DISTINCT DOUBLE DROP ELSE END ESCAPE
  EXCEPT EXISTS EXPLAIN EXTRACT FALSE FETCH FIELD FILL FILL_GROUP FILTER FIRST FLOAT FOLLOWING FOR FROM FULL GRANT
  GROUP HAVING IF ILIKE IN INNER INSERT INT32 INT64 INTERSECT INTERVAL INTO IS JOIN LATERAL LEFT LIKE LIMIT LINEAR
  MATERIALIZED METHOD NATURAL NEXT NOT NULL NULLS OFFSET ON OR ORDER OUTER OVER PARTITION PRECEDING PREVIOUS
  PROPERTIES QUALIFY QUERIES RANGE RECURSIVE REFRESH RENAME REVOKE RIGHT ROLLUP ROW ROWS SELECT SET SHOW SOME STRING
  TABLE TABLES TABLESAMPLE TAG TEXT THEN TIMESTAMP TO TRUE TTL UNION UNNEST UPDATE USE USER USING VALUES VIEW VIEWS
  WHEN WHERE WINDOW WITH WITHIN ALERT NOTIFY RECEIVER SILENT SINCE UNTIL REFERENCE`.split(/\s+/),
);

/** Writes the name of a table or column, with quotes only if it needs them. */
export const sqlName = (name) =>
  /^[a-z_][a-z\d_]*$/.test(name) && !TABLE_KEYWORDS.has(name.toUpperCase()) ? name : quoteName(name);

const named = (names, kind) => [...names].map((name) => ({ name, kind }));

/** Returns a function that caches lists by key. A list that fails to load is empty: the editor works without it. */
function listCache() {
  const entries = new Map();
  return (key, fetchList) => {
    if (entries.size > CACHE_ENTRIES_MAX) entries.clear();
    if (!(entries.get(key)?.expiresAt > Date.now()))
      entries.set(key, { expiresAt: Date.now() + CACHE_MS, list: fetchList().catch(() => []) });
    return entries.get(key).list;
  };
}

async function treeVocabulary() {
  const cached = listCache();
  const keywords = new Set(await cached("keywords", async () => (await fetch("words.json")).json()));
  const children = async (path, kind) =>
    (await cached(path, () => records(`SHOW CHILD PATHS ${path} LIMIT ${NODES_MAX}`, NODES_MAX))).map((row) => {
      const text = lastNode(row.ChildPaths);
      return { name: unquote(text), kind, text };
    });

  async function candidates({ statement, before, qualifier }) {
    const device = /\bfrom\s+(root(?:\.[^\s,;().]+)*)/i.exec(statement)?.[1];
    if (qualifier?.startsWith("root")) return children(qualifier, "path");
    if (qualifier !== null) return device ? children(`${device}.${qualifier}`, "path") : [];
    const series = device && !/\b(from|into)\s+$/i.test(before) ? await children(device, "series") : [];
    const functions = (await cached("functions", () => records("SHOW FUNCTIONS"))).map((row) =>
      row.FunctionName.toLowerCase(),
    );
    return [...series, { name: "root", kind: "path" }, ...named(keywords, "keyword"), ...named(functions, "function")];
  }
  return { keywords, candidates, columnsOf: async () => [] };
}

/** Returns the names in SQL, in lower case and without quotes. */
const namesIn = (sql) =>
  tokens(sql, true)
    .filter(({ kind }) => kind === "word" || kind === "name")
    .map(({ text }) => text.replace(/^"|"$/g, "").replaceAll('""', '"').toLowerCase());

function tableVocabulary(database) {
  const cached = listCache();
  const databases = async () => [...(await cached("databases", listDatabases)), SYSTEM_DATABASE];
  const tablesOf = (name) => cached(`tables ${name}`, () => listTables(name));
  const quoted = (items) =>
    items.map(({ name, kind, category }) => ({ name, kind: kind ?? category.toLowerCase(), text: sqlName(name) }));

  /**
   * Returns the columns of the tables that a statement mentions, or else of the database's first tables. Those that
   * it names have `isMentioned`.
   */
  async function columnsOf(statement) {
    const names = new Set(namesIn(statement));
    const searched = new Set([database, ...(await databases()).filter((name) => names.has(name))]);
    const tables = (await Promise.all([...searched].map(tablesOf))).flat();
    const mentioned = tables.filter(({ name }) => names.has(name));
    const lists = (mentioned.length ? mentioned : tables)
      .slice(0, MENTIONED_TABLES_MAX)
      .map((table) => cached(`columns ${table.database}.${table.name}`, () => listColumns(table)));
    return (await Promise.all(lists)).flat().map((column) => ({ ...column, isMentioned: names.has(column.name) }));
  }

  async function candidates({ statement, before, qualifier }) {
    const [allDatabases, [owner]] = [await databases(), namesIn(qualifier ?? "")];
    if (qualifier !== null)
      return quoted(await (allDatabases.includes(owner) ? tablesOf(owner) : columnsOf(statement)));
    const databaseNames = quoted(named(allDatabases, "database"));
    if (/\b(use|database)\s+$/i.test(before)) return databaseNames;
    const tables = quoted(await tablesOf(database));
    if (/\b(from|join|into|update)\s+$/i.test(before)) return [...tables, ...databaseNames];
    const functions = await cached("functions", () => call("console/table-functions"));
    return [
      ...quoted(await columnsOf(statement)),
      ...tables,
      ...named(TABLE_KEYWORDS, "keyword"),
      ...named(functions, "function"),
    ];
  }
  return { keywords: TABLE_KEYWORDS, candidates, columnsOf };
}

/** Returns the vocabulary of a table database, or of the tree for undefined. */
export const vocabularyOf = async (database) => (database === undefined ? treeVocabulary() : tableVocabulary(database));
