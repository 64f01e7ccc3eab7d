// Sends statements to the node, and lists the outcome of each write.

import { make, note } from "../dom.js";
import { DENIED, PLAIN_SUCCESS, RequestError, executeUpdate, rows, user } from "../server.js";
import { effectOf, isWrite } from "./effects.js";
import { MORE_ROWS } from "./result.js";
import { setTimeSent, timesSent } from "./sent_writes.js";

const NOT_A_QUERY = "Statement is not a query statement."; // other errors have its code, also after a change
const REFUSALS = [500, 550, 700, DENIED]; // an unknown database or table, bad syntax, a missing privilege
const INTERRUPTIBLE = /^(?:replay|verify)\b/i; // other writes are awaited, so that their outcome is known
const SHOWN_CHARS_MAX = 500;

// The list outlives the view, because a write continues when the user opens another one.
const list = make("ol", { class: "outcomes", "aria-label": "Outcomes of writes" });
let listUser = null;

/** Returns the element that lists the writes of the user's latest run. */
export function outcomeList() {
  if (listUser !== user()) list.replaceChildren();
  listUser = user();
  return list;
}

export function clearOutcomes() {
  for (const item of list.querySelectorAll("li:not(.pending)")) item.remove();
}

/** Adds a write to the list, and returns the function that reports its outcome. */
function addOutcome({ sql }) {
  const shown = sql.length > SHOWN_CHARS_MAX ? `${sql.slice(0, SHOWN_CHARS_MAX)}…` : sql;
  const outcome = make("span", {}, "Running…");
  const item = make("li", { class: "pending" }, make("code", { title: shown }, shown), outcome);
  list.append(item);
  return (text, hasFailed) => {
    outcome.textContent = text;
    item.className = hasFailed ? "wrong" : "";
    list.scrollTop = list.scrollHeight;
    if (!list.isConnected) note("A write has ended. Query shows its outcome.", hasFailed);
  };
}

/** Executes a statement, and returns { result } if it has rows, or else { text }, with its `warnings`. */
async function send({ sql, database }, limit, signal) {
  try {
    const result = await rows(sql, limit, signal, database);
    return { result, warnings: result.warnings };
  } catch (error) {
    if (!(error instanceof RequestError) || !error.message.includes(NOT_A_QUERY)) throw error;
  }
  const { summary, message, undo, warnings = [] } = await executeUpdate(sql, database);
  const text = [summary, message !== PLAIN_SUCCESS && message].filter(Boolean).join(" ") || "Done.";
  return { text: undo ? `${text} ${undo}` : text, warnings };
}

/** Returns a line for each row of a write's result, such as a count of devices or a new secret. */
function textOfRows({ names, columns }) {
  const lineOf = (_, row) => names.map((name, index) => `${name}: ${columns[index][row]}`).join(", ");
  return columns[0]?.map(lineOf).join("\n") || "Done.";
}

async function sendWrite(statement, signal) {
  const [earlier] = timesSent([statement]);
  const isRemembered = ["bounded", "unbounded"].includes(effectOf(statement));
  if (isRemembered) setTimeSent(statement, Date.now());
  const report = addOutcome(statement);
  try {
    const response = await send(statement, MORE_ROWS, INTERRUPTIBLE.test(statement.sql) ? signal : undefined);
    report(response.text ?? textOfRows(response.result), false);
    return response;
  } catch (error) {
    if (isRemembered && REFUSALS.includes(error.code)) setTimeSent(statement, earlier);
    const hasResponse = error instanceof RequestError && error.code !== undefined;
    report(hasResponse ? `Error ${error.code}: ${error.message}` : "No response. It may have taken effect.", true);
    throw error;
  }
}

/** Executes a statement, and returns its `result`, if it has rows, and its `warnings`. */
export function executeStatement(statement, limit, signal) {
  signal.throwIfAborted();
  return isWrite(statement) ? sendWrite(statement, signal) : send(statement, limit, signal);
}
