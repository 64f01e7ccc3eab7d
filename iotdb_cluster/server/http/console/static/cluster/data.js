// The cards about stored data: disk use, rejected writes and rollups.

import { linkTo } from "../address.js";
import { grid, make, pager, refill } from "../dom.js";
import { age, bytes, countOf, span } from "../formats.js";
import { SYSTEM_DATABASE } from "../schema/tables.js";
import { records } from "../server.js";

const PAGE_ROWS = 12;
const ROLLUPS_MAX = 10_000;
const ROLLUP_STYLES = { CURRENT: "good", FAILING: "bad", STUCK: "bad", INCOMPLETE: "warn", PAUSED: "warn" };

const tableLink = (database, table, text = table) => make("a", { href: linkTo("explore", { database, table }) }, text);

/** Shows one page of a card's items. The page is kept in the element, so it survives a refresh. */
export function showCard(parent, card) {
  const { title, headings, items, render, whenEmpty, footnote, action } = card;
  if (!items.length) return refill(parent, make("h2", {}, title), make("p", { class: "soft" }, whenEmpty), action);
  const page = Math.min(Number(parent.dataset.page ?? 0), Math.ceil(items.length / PAGE_ROWS) - 1);
  const turnTo = (next) => {
    parent.dataset.page = next;
    showCard(parent, card);
  };
  refill(
    parent,
    make("h2", {}, title),
    grid(headings, items.slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS).map(render)),
    pager({ page, size: PAGE_ROWS, total: items.length }, turnTo),
    footnote && make("small", {}, footnote),
    action,
  );
}

/** Shows the size of each database, largest first, followed by its tables. */
export function showStorage(parent, storage) {
  const sum = (items, name) => items.reduce((total, item) => total + item[name], 0);
  const bySize = (a, b) => b.file_bytes - a.file_bytes || b.memory_bytes - a.memory_bytes;
  const databases = [...Map.groupBy(storage, ({ database }) => database)].map(([database, parts]) => ({
    database,
    table: null,
    file_bytes: sum(parts, "file_bytes"),
    memory_bytes: sum(parts, "memory_bytes"),
    tables: parts.filter(({ table }) => table !== null).sort(bySize),
  }));
  const total = sum(storage, "file_bytes");
  showCard(parent, {
    title: "Disk use",
    headings: ["Database or table", "Share", "In files", "Unflushed"],
    items: databases.sort(bySize).flatMap((database) => [database, ...database.tables]),
    render: ({ database, table, file_bytes: size, memory_bytes: unflushed }) => [
      table === null ? make("b", {}, database) : tableLink(database, table, `${database}.${table}`),
      make("span", { class: "share", style: { "--share": `${(100 * size) / (total || 1)}%` } }),
      bytes(size),
      unflushed ? bytes(unflushed) : "–",
    ],
    whenEmpty: "Nothing is stored yet.",
    footnote: `${bytes(total)} in all replicas that respond, without the log. Unflushed points are not compressed yet.`,
  });
}

export const showRejected = (parent, rejected) =>
  showCard(parent, {
    title: "Rejected writes",
    headings: ["Interface", "Latest error"],
    items: rejected,
    render: (entry) => [
      [
        make("b", {}, entry.interface === "MQTT" ? make("a", { href: "#mqtt" }, "MQTT topics") : entry.interface),
        make("small", {}, countOf(entry.requests, "request")),
      ],
      [entry.message, make("small", {}, `${age(entry.last_ms)}, from ${entry.sender}`)],
    ],
    whenEmpty: "None since the nodes started.",
    footnote: "Requests that failed in full or in part, since each node started.",
  });

/** Returns the materialized views that the user may see, those with an error first. */
export async function listRollups(signal) {
  const rollups = await records("SELECT * FROM materialized_views", ROLLUPS_MAX, signal, SYSTEM_DATABASE);
  return rollups.sort((a, b) => Boolean(b.last_error) - Boolean(a.last_error));
}

export const showRollups = (parent, rollups, error) =>
  showCard(parent, {
    title: "Rollups",
    headings: ["View", "State", "Lag"],
    items: rollups,
    render: ({ database, table_name: name, source, state, lag_seconds: lag, last_error: lastError }) => [
      [tableLink(database, name, `${database}.${name}`), source && make("small", {}, `of ${source}`)],
      [make("span", { class: ROLLUP_STYLES[state] }, state.toLowerCase()), lastError && make("small", {}, lastError)],
      lag ? span(lag) : "–",
    ],
    whenEmpty: error?.message ?? "None. CREATE MATERIALIZED VIEW keeps a summary of a table up to date.",
  });
