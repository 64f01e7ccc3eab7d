// What Explore shows while nothing is selected: some tables and measurements, or how to write the first data.

import { linkTo } from "../address.js";
import { button, empty, make } from "../dom.js";
import { lastNode, parentPath } from "../schema/paths.js";
import { isReference, listTables, shellWord } from "../schema/tables.js";
import { nodeUrl, records, user } from "../server.js";

const SUGGESTIONS_MAX = 6; // of each model
const SAMPLED_SERIES = 200;
const FIRST_LINE = "boilers,unit=b1 temperature=71.5";
const FIRST_INSERT = "INSERT INTO root.factory.boiler1(time, temperature, running) VALUES (now(), 71.5, true)";

/** Returns patterns that select a measurement on all devices of a level, for the first series of the tree. */
async function suggestPatterns(signal) {
  const series = await records(`SHOW TIMESERIES root.** LIMIT ${SAMPLED_SERIES}`, SAMPLED_SERIES, signal);
  const patterns = series.map(({ Timeseries: path }) => `${parentPath(parentPath(path))}.*.${lastNode(path)}`);
  return [...new Set(patterns)].slice(0, SUGGESTIONS_MAX);
}

/** Returns { content, isEmpty }. `select(part)` receives the selection of a suggestion. */
export async function welcome(select, signal) {
  const [tables, patterns] = await Promise.all([listTables(undefined, signal), suggestPatterns(signal)]);
  if (!tables.length && !patterns.length) return { isEmpty: true, content: firstSteps() };
  const content = empty(
    "Choose what to chart",
    make("p", { class: "soft" }, "Click a field or a series in the list, or start with one of these:"),
    make(
      "div",
      { class: "devices" },
      tables
        .filter((table) => table.kind !== "alert" && !isReference(table))
        .slice(0, SUGGESTIONS_MAX)
        .map((table) => button(`${table.database}.${table.name}`, () => select({ table }), { symbol: "table" })),
    ),
    make(
      "div",
      { class: "devices" },
      patterns.map((path) => button(path, () => select({ paths: [path] }), { symbol: "tree" })),
    ),
  );
  return { isEmpty: false, content };
}

const firstSteps = () =>
  empty(
    "No data yet",
    make("p", {}, "Line protocol creates a table:"),
    make("pre", {}, `curl -u ${shellWord(user())} '${nodeUrl("write?db=factory")}' -d '${FIRST_LINE}'`),
    make("p", {}, "An insert into the tree creates its series:"),
    make("pre", {}, FIRST_INSERT),
    make("a", { href: linkTo("query", { sql: FIRST_INSERT }), class: "button main" }, "Open it in Query"),
    make(
      "p",
      { class: "soft" },
      "If you lack access to existing data, an administrator can grant you SELECT on tables or READ on paths.",
    ),
  );
