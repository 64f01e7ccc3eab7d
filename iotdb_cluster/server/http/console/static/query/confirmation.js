// Asks before a script runs, unless each of its statements is known to be safe.

import { button, make } from "../dom.js";
import { countOf, formatSecond } from "../formats.js";
import { effectOf } from "./effects.js";
import { timesSent } from "./sent_writes.js";

function reasonsToAsk(statement, sentAt) {
  const effect = effectOf(statement);
  if (effect === "read" || effect === "session") return [];
  const repetition = sentAt !== undefined && `It was already sent at ${formatSecond(sentAt)}.`;
  return [
    statement.doubt,
    effect === "unbounded" && "It has no WHERE, so it applies to all rows.",
    effect === "unknown" && "It may permanently remove or replace something.",
    repetition,
  ].filter(Boolean);
}

/** Returns { statement, reasons } for each statement that needs a confirmation. */
export function questionsAbout(statements) {
  const times = timesSent(statements);
  return statements
    .map((statement, index) => ({ statement, reasons: reasonsToAsk(statement, times[index]) }))
    .filter(({ reasons }) => reasons.length > 0);
}

/** Shows the questions about a script of `count` statements, and resolves to whether it may run. */
export function confirmRun(questions, count, signal) {
  const items = questions.map(({ statement: { sql, database }, reasons }) =>
    make(
      "li",
      {},
      make("span", { class: "soft" }, `In ${database ?? "the tree"}:`),
      make("pre", {}, sql),
      make("p", { class: "wrong" }, reasons.join(" ")),
    ),
  );
  // Neither a repeated key nor the second half of a double click may confirm.
  const refuse = button("Don't run", () => dialog.close(), { autofocus: true });
  const accept = button("Run anyway", (event) => event.detail < 2 && dialog.close("run"), { class: "danger" });
  const title = count > 1 ? `Run this script of ${countOf(count, "statement")}?` : "Run this statement?";
  const dialog = make(
    "dialog",
    { class: "card confirmation", "aria-label": title },
    make("h2", {}, title),
    make("ul", {}, items),
    make("div", { class: "answers" }, refuse, accept),
  );
  signal.addEventListener("abort", () => dialog.close());
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) =>
    dialog.addEventListener("close", () => {
      dialog.remove();
      resolve(dialog.returnValue === "run" && !signal.aborted);
    }),
  );
}
