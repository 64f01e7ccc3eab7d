// The Undo view: the statements that can still be reverted, each with a button.

import { showCard } from "./cluster/data.js";
import { confirm } from "./dialog.js";
import { button, empty, fill, make } from "./dom.js";
import { bytes, formatSecond, number as formatNumber } from "./formats.js";
import { keepAdminViewCurrent } from "./freshness.js";
import { SYSTEM_DATABASE } from "./schema/tables.js";
import { executeUpdate, perMs, records, toMs } from "./server.js";

const POLL_MS = 3_000;
const ROWS_MAX = 10_000;
const STYLES = { RUNNING: "warn", INCOMPLETE: "bad", UNDONE: "good", ENDED: "soft" };

const small = (...children) => make("small", {}, ...children);

export function showUndo(view) {
  const card = make("section", { class: "card", hidden: true });
  const none = empty(
    "There is nothing to undo",
    make("p", {}, "A DROP, DELETE or UPDATE is listed here for as long as it can be reverted."),
  );
  none.hidden = true;
  let statements = [];
  let unitsPerMs = 1;
  const outcomes = new Map(); // the response to the latest UNDO of each statement, as [text, whether it is an error]
  fill(view, card, none);

  const timeOf = (time) => formatSecond(toMs(time, unitsPerMs));

  async function undo(statement) {
    statement.State = "RUNNING";
    draw();
    try {
      const { message, warnings = [] } = await executeUpdate(`UNDO ${statement.Number}`, SYSTEM_DATABASE);
      outcomes.set(statement.Number, [[message, ...warnings].join(" "), false]);
    } catch (error) {
      outcomes.set(statement.Number, [error.message, true]);
    }
    polling.restart();
  }

  function ask(statement) {
    const text = [make("code", {}, statement.Statement), statement.Database ? ` in ${statement.Database}` : ""];
    // An undo can take long, and its response appears beside the statement.
    confirm(`Undo statement ${statement.Number}?`, "Confirm undo", text, () => void undo(statement));
  }

  function actionCell(statement) {
    const { Number: number, State: state, Detail: detail } = statement;
    const label = state === "INCOMPLETE" ? "Undo again" : "Undo";
    const [outcome, hasFailed] = outcomes.get(number) ?? [];
    return [
      state !== "AVAILABLE" && make("div", { class: STYLES[state] }, state.toLowerCase()),
      ["AVAILABLE", "INCOMPLETE"].includes(state) && button(label, () => ask(statement), { data: { key: number } }),
      outcome && make("small", { class: hasFailed ? "wrong" : undefined, role: "status" }, outcome),
      detail && !outcome?.includes(detail) && small(detail),
    ];
  }

  const rowCount = ({ Rows: rows }) => rows !== null && small(`${formatNumber(rows)} ${rows === 1 ? "row" : "rows"}`);

  const cells = (statement) => [
    [
      make("code", {}, statement.Statement),
      small(`number ${statement.Number}, by ${statement.User} at ${timeOf(statement.Time)}`),
    ],
    [statement.Database ?? "", rowCount(statement)],
    [timeOf(statement.Until), statement.State !== "ENDED" && small(`${bytes(statement.KeptBytes)} kept`)],
    actionCell(statement),
  ];

  function draw() {
    card.hidden = !statements.length;
    none.hidden = !card.hidden;
    showCard(card, {
      title: "Statements that can be undone",
      headings: ["Statement", "Database", "Until", ""],
      items: statements,
      render: cells,
      footnote: "An undo keeps what was written since.",
    });
  }

  async function load(signal) {
    statements = (await records("SHOW UNDO", ROWS_MAX, signal, SYSTEM_DATABASE)).toReversed();
    unitsPerMs = await perMs();
    draw();
  }

  const advice = "Log in as the administrator.";
  const polling = keepAdminViewCurrent(view, "You cannot undo statements", load, POLL_MS, advice);
  return { leave: polling.stop };
}
