// The table model in the sidebar: databases, tables, columns and the values of tags.

import { fill, icon, make } from "../dom.js";
import { tagText } from "../formats.js";
import { debounce } from "../ticking.js";
import { fixedListing } from "./listing.js";
import { appendPages, branch, errorRow, leaf, nameAndDetail, row, textRow } from "./rows.js";
import { findValues, isLabel, isReference, listColumns, listTables } from "./tables.js";

const VALUES_PER_PAGE = 50;
const SEARCHABLE_ABOVE = 10; // a tag with more values gets a search field

/** Returns the id of the row of a table, of one of its columns, or of a value of that column. */
export const tableRowId = ({ database, name }, ...rest) => JSON.stringify([database, name, ...rest]);
export const databaseRowId = (database) => JSON.stringify([database]);

export function databaseBranch(database, host, isOnlyChild) {
  const id = databaseRowId(database);
  return branch({ id, name: database, symbol: "database", isOpen: isOnlyChild || host.isOpen(id) }, async (below) => {
    const tables = await listTables(database);
    const sources = tables.filter(({ kind }) => kind !== "alert");
    const isOnly = (table) => sources.length === 1 && table === sources[0];
    await appendPages(below, fixedListing(tables), (table) => tableBranch(table, host, isOnly(table)));
    return tables.length;
  });
}

export function tableBranch(table, host, isOnlyChild, name = table.name) {
  const [id, detail] = [tableRowId(table), table.kind === "table" ? "" : table.kind];
  return branch({ id, name, detail, symbol: "table", isOpen: isOnlyChild || host.isOpen(id) }, async (below) => {
    const columns = await listColumns(table);
    const time = !isReference(table) && columns.find(({ category }) => category === "TIME");
    const ordered = [...columns.filter(({ category }) => category === "FIELD"), ...columns.filter(isLabel)];
    const click = () => host.onPreview(table);
    const label = time ? nameAndDetail(time.name, "latest rows") : nameAndDetail("rows", "");
    below.append(row({ title: time ? "Show the latest rows" : "Show rows", on: { click } }, icon("clock"), label));
    await appendPages(below, fixedListing(ordered), (column) => columnRow(table, column, host));
  });
}

/** Creates the row of a field, or the branch with the values of a tag or attribute. */
export function columnRow(table, column, host, name = column.name) {
  const options = { id: tableRowId(table, column.name), name, title: column.comment ?? name };
  if (!isLabel(column))
    return leaf({ ...options, detail: column.type.toLowerCase() }, () => host.onField(table, column.name));
  return branch({ ...options, detail: column.category.toLowerCase(), isOpen: host.isOpen(options.id) }, (below) =>
    appendValues(below, table, column.name, host),
  );
}

export const valueRow = (table, column, value, host, detail = "") =>
  leaf({ id: tableRowId(table, column, value), name: tagText(value), detail }, () =>
    host.onValue(table, column, value),
  );

async function appendValues(container, table, column, host) {
  const list = make("div", { class: "values" });
  const search = debounce(() => show(field.value).catch((error) => fill(list, errorRow(error))));
  const label = `Find ${column}`;
  const field = make("input", {
    type: "search",
    placeholder: label,
    "aria-label": label,
    tabIndex: -1,
    on: { input: search },
  });

  async function show(text) {
    const values = await findValues(table, column, text);
    if (text !== field.value) return 0;
    fill(list, !values.total && textRow("no values"));
    await appendPages(list, values, (value) => valueRow(table, column, value, host), VALUES_PER_PAGE);
    return values.total;
  }

  const total = await show("");
  fill(container, total > SEARCHABLE_ABOVE && field, list);
  return total;
}
