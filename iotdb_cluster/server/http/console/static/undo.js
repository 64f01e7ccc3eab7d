// The Undo view: the statements that can still be reverted, each with a button.

import { showCard } from "./cluster/data.js";
import { button, empty, fill, make, note } from "./dom.js";
import { bytes, formatSecond } from "./formats.js";
import { keepAdminViewCurrent } from "./freshness.js";
import { SYSTEM_DATABASE } from "./schema/tables.js";
import { executeUpdate, perMs, records, toMs } from "./server.js";

const POLL_MS = 3_000;
const ROWS_MAX = 10_000;
const STYLES = { RUNNING: "warn", INCOMPLETE: "bad", UNDONE: "good" };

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
  let confirming = null; // the number of the statement that waits for confirmation
  fill(view, card, none);

  const timeOf = (time) => formatSecond(toMs(time, unitsPerMs));

  async function undo(statement, event) {
    if (event.detail > 1) return; // the second half of a double click must not confirm
    const isConfirmed = confirming === statement.Number;
    confirming = isConfirmed ? null : statement.Number;
    if (isConfirmed) statement.State = "RUNNING";
    draw();
    if (!isConfirmed) return;
    try {
      note((await executeUpdate(`UNDO ${statement.Number}`, SYSTEM_DATABASE)).message);
    } catch (error) {
      note(error.message, true);
    }
    polling.restart();
  }

  function actionCell(statement) {
    const { Number: number, State: state, Detail: detail } = statement;
    const label = confirming === number ? "Confirm undo" : state === "INCOMPLETE" ? "Undo again" : "Undo";
    return [
      state !== "AVAILABLE" && make("div", { class: STYLES[state] }, state.toLowerCase()),
      ["AVAILABLE", "INCOMPLETE"].includes(state) && button(label, (event) => undo(statement, event)),
      detail && small(detail),
    ];
  }

  const cells = (statement) => [
    [
      make("code", {}, statement.Statement),
      small(`number ${statement.Number}, by ${statement.User} at ${timeOf(statement.Time)}`),
    ],
    [timeOf(statement.Until), small(`${bytes(statement.KeptBytes)} kept`)],
    actionCell(statement),
  ];

  function draw() {
    card.hidden = !statements.length;
    none.hidden = !card.hidden;
    showCard(card, {
      title: "Statements that can be undone",
      headings: ["Statement", "Until", ""],
      items: statements,
      render: cells,
      footnote: "An undo keeps what was written since. Of several mistakes in the same rows, undo the newest first.",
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
