// The card with the query shapes that have taken the most time, on all nodes together.

import { make } from "../dom.js";
import { short } from "../formats.js";
import { SYSTEM_DATABASE } from "../schema/tables.js";
import { records } from "../server.js";
import { showCard } from "./data.js";

const SHAPES_MAX = 60;
const LIST_SHAPES = `SELECT statement, database, user_name, sum(calls) AS calls, sum(total_ms) AS total_ms,
    sum(rows_read) AS rows_read
  FROM statements WHERE coalesce(database, '') <> '${SYSTEM_DATABASE}'
  GROUP BY 1, 2, 3 ORDER BY 5 DESC LIMIT ${SHAPES_MAX}`;

const rounded = (value) => short(Number(value.toPrecision(3)));

export async function refreshStatements(parent, signal) {
  let items = [];
  let whenEmpty = "No query has finished yet.";
  try {
    items = await records(LIST_SHAPES, SHAPES_MAX, signal, SYSTEM_DATABASE);
  } catch (error) {
    whenEmpty = error.message;
  }
  showCard(parent, {
    title: "Expensive queries",
    headings: ["Query", "Database", "User", "Calls", "Total s", "Mean ms", "Rows read"],
    items,
    render: (shape) => [
      make("code", {}, shape.statement),
      shape.database ?? "–",
      shape.user_name,
      short(Number(shape.calls)),
      rounded(shape.total_ms / 1000),
      rounded(shape.total_ms / Number(shape.calls)),
      short(Number(shape.rows_read)),
    ],
    whenEmpty,
    footnote: "Since each node started. Queries that differ only in their literals count as one.",
  });
}
