// The Query view, which runs statements and shows their results.

import { button, dropDown, empty, fill, make, note, refill } from "../dom.js";
import { countOf, formatSecond, span } from "../formats.js";
import { selectionOf } from "../explore/selection.js";
import { Sidebar } from "../schema/sidebar.js";
import { databaseRowId } from "../schema/table_nodes.js";
import { SYSTEM_DATABASE, isReference, listDatabases, quoteString } from "../schema/tables.js";
import { lastNode, parentPath } from "../schema/paths.js";
import { rows, user } from "../server.js";
import { timeZone } from "../zone.js";
import { FIRST_ROWS, rowLimitOf, showResult } from "./result.js";
import { Completion } from "./completion.js";
import { confirmRun, questionsAbout } from "./confirmation.js";
import { Editor } from "./editor.js";
import { effectOf } from "./effects.js";
import { examplesOf, latestRows } from "./examples.js";
import { clearOutcomes, executeStatement, outcomeList } from "./execution.js";
import { addToHistory, canBeShared, clearHistory, isSafeIfFailed, loadHistory } from "./history.js";
import { allStatements, selectedStatements, statementAtCaret } from "./scope.js";
import { databaseAfter, hasPassword, locateError } from "./statements.js";
import { sqlName, vocabularyOf } from "./vocabulary.js";

let draft = null; // { user, sql, database } of the editor when the view was left; it can have a password

/** Returns the first table database if the user sees nothing in the tree, or else undefined. */
async function defaultDatabase() {
  const [[first], tree] = await Promise.all([listDatabases(), rows("SHOW DATABASES", 1)]);
  return tree.columns[0]?.length ? undefined : first;
}

export function showQuery(view, params, updateUrl) {
  let database = params.get("database") || undefined; // undefined selects the tree
  let databases = [];
  let vocabulary;
  let running = null;
  let asking = null;
  let closeResult = () => {};
  const top = make("section", { class: "card ask" });
  const warningBox = make("div");
  const resultPanel = make("div", { class: "result" });
  const answer = make("section", { class: "card answer", "aria-live": "polite" });
  fill(answer, outcomeList(), warningBox, resultPanel);
  const side = make("aside", { class: "card side" });
  const [examples, history, databaseChoice] = [make("ul", { class: "examples" }), make("div"), make("span")];
  const past = make("aside", { class: "card past" }, make("h2", {}, "Examples"), examples, history);
  fill(view, make("div", { class: "column" }, top, answer), make("div", { class: "aids" }, side, past));

  const editorBox = make("div");
  const runButtons = [
    button("Run", () => run(), {
      symbol: "run",
      class: "main",
      title: "Ctrl-Enter; runs the selection, or else the statement at the caret",
    }),
    button("Run all", () => run(true), { title: "Ctrl-Shift-Enter; runs every statement in the editor" }),
  ];
  const cancelButton = button("Cancel", () => running?.abort(), { symbol: "close", hidden: true });
  const editor = new Editor(editorBox, { run, changed: () => completion.offer(), shaded });
  fill(
    top,
    editorBox,
    make(
      "div",
      { class: "tools" },
      runButtons,
      cancelButton,
      databaseChoice,
      make("span", { class: "soft hint" }, "Ctrl-Enter runs the statement at the caret, Ctrl-Space completes"),
    ),
  );
  const completion = new Completion(editor, () => vocabulary);
  const sidebar = new Sidebar(side, {
    onSeries: (path) =>
      insert(
        undefined,
        /\bfrom\s+root/i.test(editor.text) ? lastNode(path) : path,
        `SELECT ${lastNode(path)} FROM ${parentPath(path)} LIMIT ${FIRST_ROWS}`,
      ),
    onField: (table, field) => (editor.text.trim() ? insert(table.database, sqlName(field)) : preview(table, field)),
    onValue(table, column, value) {
      const condition = `${sqlName(column)} ${value === null ? "IS NULL" : `= ${quoteString(value)}`}`;
      insert(table.database, condition, `SELECT * FROM ${sqlName(table.name)} WHERE ${condition}`);
    },
    onPreview: preview,
    isOpen: (id) => id === databaseRowId(database),
  });

  /** Inserts text at the caret. An empty editor gets a whole statement in `target`, its database. */
  function insert(target, text, statement) {
    if (editor.text.trim()) editor.replace(editor.field.selectionStart, editor.field.selectionEnd, text);
    else take(statement, target);
    completion.close();
  }

  /** Replaces the editor's text, which the user can undo, and selects its database. */
  function take(sql, target) {
    if (target !== database) selectDatabase(target);
    editor.replace(0, editor.text.length, sql);
    completion.close();
  }

  async function preview(table, field, filters) {
    if (isReference(table)) resultPanel.dataset.tab = "Table";
    try {
      take(await latestRows(table, field, filters), table.database);
      run();
    } catch (error) {
      note(error.message, true);
    }
  }

  function showDatabases() {
    const names = new Set([undefined, ...databases, SYSTEM_DATABASE, database]);
    const choices = [...names].map((name) => [name, name ?? "Tree (root)"]);
    refill(
      databaseChoice,
      dropDown("Database", choices, database, (name) => (selectDatabase(name), saveState())),
    );
  }

  /** Switches the editor, its completion and the examples to a database. */
  async function selectDatabase(name) {
    database = name;
    vocabulary = vocabularyOf(name);
    editor.ofTables = name !== undefined;
    showDatabases();
    fill(examples);
    try {
      const [{ keywords }, statements, names] = await Promise.all([vocabulary, examplesOf(name), listDatabases()]);
      if (database !== name) return;
      editor.words = keywords;
      editor.field.placeholder = statements[0][1];
      editor.paint(editor.errorRange);
      fill(
        examples,
        statements.map(([title, sql]) =>
          make(
            "li",
            {},
            button(title, () => (take(sql, name), run())),
          ),
        ),
      );
      if (String(names) === String(databases)) return;
      databases = names;
      showDatabases();
    } catch (error) {
      fill(examples, make("li", { class: "wrong" }, error.message));
    }
  }

  function recall({ sql, database: target, zone }) {
    take(sql, target);
    if (zone && zone !== timeZone()) note(`This statement ran in ${zone}. Times are now read in ${timeZone()}.`, true);
  }

  function showHistory() {
    const entries = loadHistory().map((entry) =>
      make(
        "li",
        {},
        button(entry.sql, () => recall(entry), { class: "code", title: entry.sql }),
      ),
    );
    const clear = entries.length > 0 && button("Clear", () => (clearHistory(), showHistory()), { class: "link" });
    fill(
      history,
      make("h2", {}, "History ", clear),
      entries.length
        ? make("ul", {}, entries)
        : make("p", { class: "soft" }, "Your query history is stored in this browser."),
    );
  }

  function saveState() {
    const isSafe = !hasPassword(editor.text) && canBeShared(allStatements(editor.text, database));
    const shared = isSafe && { sql: editor.text };
    updateUrl(new URLSearchParams({ ...shared, ...(database && { database }) }), false);
  }

  /** Returns the range of the statement that Run would choose among several. */
  function shaded() {
    const { selectionStart: caret, selectionEnd } = editor.field;
    if (caret < selectionEnd || allStatements(editor.text, database).length < 2) return null;
    const [{ at, end }] = statementAtCaret(editor.text, database, caret);
    return { from: at, to: end };
  }

  function chosenStatements(isAll) {
    const { selectionStart: from, selectionEnd: to } = editor.field;
    if (isAll) return allStatements(editor.text, database);
    if (from < to) return selectedStatements(editor.text, database, from, to);
    return statementAtCaret(editor.text, database, from);
  }

  async function run(isAll = false) {
    if (running || asking) return;
    completion.close();
    const statements = chosenStatements(isAll);
    if (!statements.length) return editor.field.focus();
    const questions = questionsAbout(statements);
    if (questions.length) {
      const { selectionStart, selectionEnd } = editor.field;
      asking = new AbortController();
      const isConfirmed = await confirmRun(questions, statements.length, asking.signal);
      asking = null;
      // A click in the dialog moves the caret to the start, where the next run would choose another statement.
      editor.field.blur();
      editor.field.setSelectionRange(selectionStart, selectionEnd);
      editor.field.focus();
      if (!isConfirmed) return;
    }
    saveState();
    clearOutcomes();
    fill(warningBox);
    return execute(statements, rowLimitOf(resultPanel));
  }

  function showBusy(isBusy) {
    for (const runButton of runButtons) runButton.disabled = isBusy;
    cancelButton.hidden = !isBusy;
    cancelButton.lastChild.textContent = "Cancel";
    answer.classList.toggle("busy", isBusy);
  }

  function showWarning(warning) {
    const text = `Warning: ${warning}`;
    const isShown = [...warningBox.children].some((banner) => banner.textContent === text);
    if (!isShown) warningBox.append(make("p", { class: "banner" }, text));
  }

  function clearResult() {
    closeResult();
    closeResult = () => {};
  }

  /** Runs statements and shows the last result. The position `at` of a statement is null if it is run again. */
  async function execute(statements, limit) {
    if (running) return;
    running = new AbortController();
    showBusy(true);
    editor.mark(null);
    const startedAt = performance.now();
    const elapsed = () => span((performance.now() - startedAt) / 1000);
    const clock = setInterval(() => (cancelButton.lastChild.textContent = `Cancel, ${elapsed()}`), 1000);
    let index = 0;
    let hasChanges = false;
    const canShareAfterwards = !canBeShared(statements);
    try {
      let result;
      for (; index < statements.length; index++) {
        const statement = statements[index];
        if (isSafeIfFailed(statement)) addToHistory(statement);
        const response = await executeStatement(statement, limit, running.signal);
        if (!isSafeIfFailed(statement)) addToHistory(statement);
        response.warnings.forEach(showWarning);
        result = response.result;
        if (effectOf(statement) !== "read") [hasChanges, database] = [true, databaseAfter(statement)];
      }
      index -= 1; // an error in showing the result is that of the last statement
      if (result) await showRows(result, statements[index], { limit, hasChanges, took: elapsed() });
      else showDone(statements.length, elapsed());
    } catch (error) {
      showFailure(error, statements, index, elapsed());
    }
    clearInterval(clock);
    running = null;
    showBusy(false);
    showHistory();
    if (hasChanges) selectDatabase(database);
    if (hasChanges || canShareAfterwards) saveState();
    if (hasChanges) sidebar.reload();
  }

  async function showRows(result, statement, { limit, hasChanges, took }) {
    clearResult();
    const canRepeat = limit === FIRST_ROWS && effectOf(statement) === "read";
    const isElsewhere = statement.database !== database;
    const currentVocabulary = () => (hasChanges || isElsewhere ? vocabularyOf(statement.database) : vocabulary);
    closeResult = await showResult(resultPanel, result, {
      took: `${took}, at ${formatSecond(Date.now())}${isElsewhere ? `, in ${statement.database ?? "the tree"}` : ""}`,
      again: canRepeat && ((more) => execute([{ ...statement, at: null }], more)),
      database: statement.database,
      catalogColumns: async () => (await currentVocabulary()).columnsOf(statement.sql),
    });
  }

  function showDone(count, took) {
    clearResult();
    fill(
      resultPanel,
      empty(
        "Done",
        make("p", { class: "soft" }, `${countOf(count, "statement")} in ${took}`),
        database && make("p", { class: "soft" }, `The current database is ${database}.`),
      ),
    );
  }

  function showFailure(error, statements, index, elapsed) {
    const { at: start } = statements[index];
    const progress =
      statements.length > 1 &&
      make("p", { class: "soft" }, `The script stopped after ${index} of ${countOf(statements.length, "statement")}.`);
    clearResult();
    if (error.name === "AbortError") {
      fill(resultPanel, empty("Cancelled", make("p", { class: "soft" }, `after ${elapsed}`), progress));
      return;
    }
    const errorRange = locateError(error.message, statements[index]);
    fill(
      resultPanel,
      make(
        "div",
        { class: "failure", role: "alert" },
        make("h2", { class: "wrong" }, error.code ? `Failed (${error.code})` : "No response"),
        make("p", {}, error.message),
        progress,
      ),
    );
    if (!errorRange || start === null) return;
    editor.mark({ from: start + errorRange.from, to: start + errorRange.to });
    editor.field.focus();
  }

  function follow(newParams) {
    asking?.abort();
    editor.text = newParams.get("sql") ?? "";
    selectDatabase(newParams.get("database") || undefined);
    if (database && newParams.has("preview"))
      preview({ database, name: newParams.get("preview") }, undefined, selectionOf(newParams).filters);
  }

  fill(
    resultPanel,
    empty("Run a query", make("p", { class: "soft" }, "Enter SQL above, or choose an example from the list.")),
  );
  const hasDraft = !params.size && draft?.user === user();
  follow(hasDraft ? new URLSearchParams({ sql: draft.sql, database: draft.database ?? "" }) : params);
  if (!params.size && !hasDraft)
    defaultDatabase().then(
      (name) => name && !database && !editor.text && selectDatabase(name),
      (error) => note(error.message, true),
    );
  showHistory();
  editor.field.focus();
  return {
    follow,
    zoneChanged() {
      running?.abort(); // the rest of a script would be read in another zone than its start
      asking?.abort();
      clearResult();
      fill(warningBox);
      fill(resultPanel, empty("Run a query", make("p", { class: "soft" }, `Times are now in ${timeZone()}.`)));
    },
    leave() {
      draft = editor.text && user() !== null ? { user: user(), sql: editor.text, database } : null;
      sidebar.close();
      running?.abort();
      asking?.abort();
      closeResult();
    },
  };
}
