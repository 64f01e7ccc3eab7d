// The queries that run on all nodes, the longest first, each with a button that ends it.

import { button, fill, make, note } from "../dom.js";
import { span } from "../formats.js";
import { change, table } from "../server.js";

const SLOW_S = 5;
const OWN = "show query processlist";

/** Returns the running queries as [{ id, node, seconds, sql }]. */
export async function runningQueries(signal) {
  const found = await table(OWN, 200, signal);
  return found
    .map((one) => ({
      id: String(one.QueryId),
      node: one.DataNodeId,
      seconds: Number(one.ElapsedTime),
      sql: one.Statement,
    }))
    .filter((one) => one.sql.toLowerCase() !== OWN)
    .sort((one, other) => other.seconds - one.seconds);
}

async function kill(id, pressed) {
  pressed.disabled = true;
  try {
    await change(`KILL QUERY ${id}`);
    note("The query was stopped.");
  } catch (error) {
    pressed.disabled = false;
    note(error.message, true);
  }
}

export function showQueries(parent, queries) {
  const rows = queries.map((one) =>
    make(
      "tr",
      { class: one.seconds > SLOW_S ? "slow" : "" },
      make("td", { class: "seconds" }, span(one.seconds)),
      make("td", {}, `node ${one.node}`),
      make("td", { class: "code statement", title: one.sql }, one.sql),
      make(
        "td",
        {},
        button("Stop", (event) => kill(one.id, event.currentTarget)),
      ),
    ),
  );
  fill(
    parent,
    make("h2", {}, "Running queries"),
    rows.length ? make("table", {}, make("tbody", {}, rows)) : make("p", { class: "soft" }, "None at the moment."),
  );
}
