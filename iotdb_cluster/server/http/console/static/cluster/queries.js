// Lists the running queries of all nodes, longest first, each with a button that stops it.

import { button, fill, make, note } from "../dom.js";
import { span } from "../formats.js";
import { executeUpdate, records } from "../server.js";

const SLOW_S = 5;
const LIST_QUERIES = "show query processlist";

/** Returns the running queries as [{ id, node, seconds, sql }]. */
export async function runningQueries(signal) {
  const running = await records(LIST_QUERIES, 200, signal);
  return running
    .map((query) => ({
      id: String(query.QueryId),
      node: query.DataNodeId,
      seconds: Number(query.ElapsedTime),
      sql: query.Statement,
    }))
    .filter((query) => query.sql.toLowerCase() !== LIST_QUERIES)
    .sort((query, other) => other.seconds - query.seconds);
}

async function kill(id, stopButton) {
  stopButton.disabled = true;
  try {
    await executeUpdate(`KILL QUERY ${id}`);
    note("The query was stopped.");
  } catch (error) {
    stopButton.disabled = false;
    note(error.message, true);
  }
}

export function showQueries(parent, queries) {
  const rows = queries.map((query) =>
    make(
      "tr",
      { class: query.seconds > SLOW_S ? "slow" : "" },
      make("td", { class: "seconds" }, span(query.seconds)),
      make("td", {}, `node ${query.node}`),
      make("td", { class: "code statement", title: query.sql }, query.sql),
      make(
        "td",
        {},
        button("Stop", (event) => kill(query.id, event.currentTarget)),
      ),
    ),
  );
  fill(
    parent,
    make("h2", {}, "Running queries"),
    rows.length ? make("table", {}, make("tbody", {}, rows)) : make("p", { class: "soft" }, "None at the moment."),
  );
}
