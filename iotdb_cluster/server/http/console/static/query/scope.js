// Chooses the statements of the editor that run. Only a semicolon ends a statement.
//
// A chosen statement has a `doubt` unless it is clearly the whole of what the user meant.

import { beginsStatement } from "./effects.js";
import { isOpenComment, split, tokens } from "./statements.js";

/** Returns whether the end of a statement may not be the intended one, given the statement that follows it. */
function endDoubt(script, statement, next) {
  const last = tokens(script.slice(statement.at, statement.end), statement.database !== undefined).at(-1);
  if (isOpenComment(last)) return "It ends in a comment that is not closed.";
  if (next && !beginsStatement(next)) return "The text after its semicolon may belong to it.";
  return null;
}

/** Returns all statements of a script that starts in `database`. */
export function allStatements(script, database) {
  const statements = split(script, database, 0);
  return statements.map((statement, index) => ({
    ...statement,
    doubt: endDoubt(script, statement, statements[index + 1]),
  }));
}

const useDoubt = (statement, database) =>
  statement.database === database ? null : "The script above it selects another database than the list does.";

/** Returns the statement that has the caret or is on its line, or else the one before it, as a list. */
export function statementAtCaret(script, database, caret) {
  const statements = allStatements(script, database);
  const isOnLine = ({ at, end }) =>
    !script.slice(Math.min(caret, end), caret).includes("\n") && !script.slice(caret, at).includes("\n");
  const before = statements.findLast(({ at }) => at <= caret);
  const touched = statements.find(({ at, end }) => at <= caret && caret <= end);
  const pointed = touched ?? (before && isOnLine(before) ? before : statements.find(isOnLine));
  const statement = pointed ?? before ?? statements[0];
  if (!statement) return [];
  const caretDoubt = pointed || statements.length === 1 ? null : "The caret is not in this statement.";
  return [{ ...statement, doubt: statement.doubt ?? caretDoubt ?? useDoubt(statement, database) }];
}

/** Returns the selected text as statements. */
export function selectedStatements(script, database, from, to) {
  const whole = new Map(allStatements(script, database).map((statement) => [statement.at, statement]));
  return split(script.slice(from, to), database, from).map((selected) => {
    const statement = whole.get(selected.at);
    const doubt =
      statement?.sql === selected.sql
        ? (statement.doubt ?? useDoubt(statement, selected.database))
        : "Only a part of the statement is selected.";
    return { ...selected, doubt };
  });
}
