// Searches both models. Each function appends its matches to a section of the sidebar, and returns their summary.

import { countOf } from "../formats.js";
import { DENIED } from "../server.js";
import { fixedListing } from "./listing.js";
import { belowRoot, isPattern, nodes, parentPath } from "./paths.js";
import { appendPages, nameAndDetail, row, textRow } from "./rows.js";
import { listSeries } from "./series.js";
import { columnRow, tableBranch, tableRowId, valueRow } from "./table_nodes.js";
import { findColumns, findLabels, listTables } from "./tables.js";
import { seriesRow } from "./tree_nodes.js";

const PAGE_ROWS = 50;
const SEARCHED_TABLES_MAX = 20; // each table costs two requests
const SEARCHED_DEVICES_MAX = 1_000; // per table

export const isPath = (text) => /^root(\.|$)/.test(text);

/** Returns the [pattern, substring] pairs to try for a search text, best first. */
function interpretations(text) {
  if (!isPath(text)) {
    // The node's search is case-sensitive.
    const spellings = [
      text,
      text.toLowerCase(),
      text[0].toUpperCase() + text.slice(1).toLowerCase(),
      text.toUpperCase(),
    ];
    return [...new Set(spellings)].map((spelling) => ["root.**", spelling]);
  }
  const path = text.replace(/\.$/, "");
  if (nodes(path).length < 2) return [["root.**"]];
  return [[path], [`${path}.**`], ...(isPattern(path) ? [] : [[`${parentPath(path)}.**`, path]])];
}

/** Returns the listing of the series that a text matches, and the `pattern` for exactly these if there is one. */
export async function findSeries(text, signal) {
  for (const [pattern, containing] of interpretations(text)) {
    const series = await listSeries(pattern, { containing, signal });
    if (series.total) return { ...series, pattern: !containing && pattern };
  }
  return fixedListing([]);
}

export async function searchSeries(section, text, host, signal) {
  const series = await findSeries(text, signal);
  const click = () => host.onSeries(series.pattern);
  if (series.pattern && series.total > 1)
    section.append(row({ class: "row action", on: { click } }, nameAndDetail("All matches", "Enter")));
  const render = (entry) => {
    const element = seriesRow(entry, host, belowRoot(entry.path));
    element.classList.add("found");
    return element;
  };
  await appendPages(section, series, render, PAGE_ROWS);
  return series.total && countOf(series.total, "series", "series");
}

const fullName = ({ database, name }) => `${database}.${name}`;

export async function searchTables(section, text, host, signal) {
  const matches = (name) => name.includes(text.toLowerCase());
  const listed = new Map((await listTables(undefined, signal)).map((table) => [tableRowId(table), table]));
  const tables = [...listed.values()].filter((table) => matches(fullName(table)));
  const tableOf = ({ table }) => listed.get(tableRowId(table)) ?? table;
  const columns = (await findColumns(text, signal)).filter(
    ({ table, category }) => category !== "TIME" && !matches(fullName(table)),
  );
  await appendPages(
    section,
    fixedListing(tables),
    (table) => tableBranch(table, host, tables.length === 1, fullName(table)),
    PAGE_ROWS,
  );
  await appendPages(
    section,
    fixedListing(columns),
    (column) => columnRow(tableOf(column), column, host, `${fullName(column.table)}.${column.name}`),
    PAGE_ROWS,
  );
  return [tables.length && countOf(tables.length, "table"), columns.length && countOf(columns.length, "column")]
    .filter(Boolean)
    .join(", ");
}

export async function searchValues(section, text, host, signal) {
  const tables = await listTables(undefined, signal);
  tables.sort((a, b) => host.isOpen(tableRowId(b)) - host.isOpen(tableRowId(a)));
  let hasMatches = false;
  for (const table of tables.slice(0, SEARCHED_TABLES_MAX)) {
    const labels = await findLabels(table, text, SEARCHED_DEVICES_MAX, signal).catch((error) => {
      if (error.code === DENIED) return []; // any privilege lists a table, but only SELECT shows its tags
      throw error;
    });
    hasMatches ||= labels.length > 0;
    await appendPages(
      section,
      fixedListing(labels),
      ([column, value]) => valueRow(table, column, value, host, `${table.name}.${column}`),
      PAGE_ROWS,
    );
  }
  if (tables.length > SEARCHED_TABLES_MAX)
    section.append(
      textRow(
        `Searched ${SEARCHED_TABLES_MAX} of ${countOf(tables.length, "table")}. Open a tag to search its values.`,
      ),
    );
  return hasMatches && "tag values";
}
