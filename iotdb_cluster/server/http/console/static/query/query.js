// The Query view, which runs statements and shows their results.

import { button, dropDown, empty, fill, make, note, refill } from "../dom.js";
import { countOf, formatSecond, span } from "../formats.js";
import { Sidebar } from "../schema/sidebar.js";
import { databaseRowId } from "../schema/table_nodes.js";
import { SYSTEM_DATABASE, listDatabases, quoteString } from "../schema/tables.js";
import { lastNode, parentPath } from "../schema/paths.js";
import { RequestError, executeUpdate, rows } from "../server.js";
import { timeZone } from "../zone.js";
import { FIRST_ROWS, rowLimitOf, showResult } from "./result.js";
import { Completion } from "./completion.js";
import { Editor } from "./editor.js";
import { examplesOf, latestRows } from "./examples.js";
import { addToHistory, clearHistory, loadHistory } from "./history.js";
import { databaseAfter, hasPassword, isRepeatable, locateError, split } from "./statements.js";
import { sqlName, vocabularyOf } from "./vocabulary.js";

const NOT_A_QUERY = 301; // the code of "Statement is not a query statement."
const PLAIN_SUCCESS = "SUCCESS_STATUS";
const SUMMARIES_MAX = 10;

/** Executes a statement and returns its rows, or null if it is not a query. Adds to `summaries` and `warnings`. */
async function executeStatement({ sql, database }, limit, signal, { summaries, warnings }) {
  try {
    const result = await rows(sql, limit, signal, database);
    warnings.push(...result.warnings);
    return result;
  } catch (error) {
    if (!(error instanceof RequestError) || error.code !== NOT_A_QUERY) throw error;
  }
  const response = await executeUpdate(sql, database); // a write is not cancelled once it has started
  const { summary, message } = response;
  warnings.push(...(response.warnings ?? []));
  if (summary) summaries.push(message === PLAIN_SUCCESS ? summary : `${summary} ${message}`);
  return null;
}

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
  let closeResult = () => {};
  const top = make("section", { class: "card ask" });
  const resultPanel = make("section", { class: "card answer", "aria-live": "polite" });
  const side = make("aside", { class: "card side" });
  const [examples, history, databaseChoice] = [make("ul", { class: "examples" }), make("div"), make("span")];
  const past = make("aside", { class: "card past" }, make("h2", {}, "Examples"), examples, history);
  fill(view, make("div", { class: "column" }, top, resultPanel), make("div", { class: "aids" }, side, past));

  const editorBox = make("div");
  const runButton = button("Run", run, {
    symbol: "run",
    class: "main",
    title: "Ctrl-Enter; runs only the selection if there is one",
  });
  const cancelButton = button("Cancel", () => running?.abort(), { symbol: "close", hidden: true });
  const editor = new Editor(editorBox, { run, changed: () => completion.offer() });
  fill(
    top,
    editorBox,
    make(
      "div",
      { class: "tools" },
      runButton,
      cancelButton,
      databaseChoice,
      make("span", { class: "soft hint" }, "Ctrl-Enter runs, Ctrl-Space completes"),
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

  async function preview(table, field) {
    try {
      take(await latestRows(table, field), table.database);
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
    const shared = !hasPassword(editor.text) && { sql: editor.text };
    updateUrl(new URLSearchParams({ ...shared, ...(database && { database }) }), false);
  }

  function run() {
    if (running) return;
    completion.close();
    const { selectionStart: from, selectionEnd: to } = editor.field;
    const offset = from < to ? from : 0;
    const statements = split(from < to ? editor.text.slice(from, to) : editor.text, database, offset);
    if (!statements.length) return editor.field.focus();
    saveState();
    return execute(statements, rowLimitOf(resultPanel));
  }

  /** Runs statements and shows the last result. The position `at` of a statement is null if it is run again. */
  async function execute(statements, limit) {
    if (running) return;
    running = new AbortController();
    [runButton.disabled, cancelButton.hidden] = [true, false];
    resultPanel.classList.add("busy");
    editor.mark(null);
    const startedAt = performance.now();
    const elapsed = () => span((performance.now() - startedAt) / 1000);
    const clock = setInterval(() => (cancelButton.lastChild.textContent = `Cancel, ${elapsed()}`), 1000);
    let index = 0;
    let hasChanges = false;
    const warnings = [];
    try {
      let result = null;
      const summaries = [];
      for (; index < statements.length; index++) {
        const statement = statements[index];
        addToHistory(statement);
        result = await executeStatement(statement, limit, running.signal, { summaries, warnings });
        if (!result) [hasChanges, database] = [true, databaseAfter(statement)];
      }
      closeResult();
      closeResult = () => {};
      const last = statements.at(-1);
      const again = limit === FIRST_ROWS && isRepeatable(last) && ((more) => execute([{ ...last, at: null }], more));
      const catalogColumns = async () =>
        (await (hasChanges ? vocabularyOf(last.database) : vocabulary)).columnsOf(last.sql);
      if (result)
        closeResult = await showResult(resultPanel, result, {
          took: `${elapsed()}, at ${formatSecond(Date.now())}`,
          again,
          database: last.database,
          catalogColumns,
        });
      else
        fill(
          resultPanel,
          empty(
            "Done",
            ...summaries.slice(-SUMMARIES_MAX).map((summary) => make("p", {}, summary)),
            make("p", { class: "soft" }, `${countOf(statements.length, "statement")} in ${elapsed()}`),
            database && make("p", { class: "soft" }, `The current database is ${database}.`),
          ),
        );
    } catch (error) {
      showFailure(error, statements, index, elapsed());
    }
    resultPanel.prepend(...[...new Set(warnings)].map((text) => make("p", { class: "banner" }, `Warning: ${text}`)));
    clearInterval(clock);
    running = null;
    cancelButton.lastChild.textContent = "Cancel";
    [runButton.disabled, cancelButton.hidden] = [false, true];
    resultPanel.classList.remove("busy");
    showHistory();
    if (!hasChanges) return;
    selectDatabase(database);
    saveState();
    sidebar.reload();
  }

  function showFailure(error, statements, index, elapsed) {
    const { at: start } = statements[index];
    const before =
      index > 0 &&
      make("p", { class: "soft" }, `${countOf(index, "statement")} before it ${index > 1 ? "were" : "was"} executed.`);
    if (error.name === "AbortError") {
      fill(
        resultPanel,
        empty("Cancelled", make("p", { class: "soft" }, `after ${elapsed}; the node has stopped the query`), before),
      );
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
        before,
      ),
    );
    if (!errorRange || start === null) return;
    editor.mark({ from: start + errorRange.from, to: start + errorRange.to });
    editor.field.focus();
  }

  function follow(newParams) {
    editor.text = newParams.get("sql") ?? "";
    selectDatabase(newParams.get("database") || undefined);
    if (database && newParams.has("preview")) preview({ database, name: newParams.get("preview") });
  }

  fill(
    resultPanel,
    empty("Run a query", make("p", { class: "soft" }, "Enter SQL above, or choose an example from the list.")),
  );
  follow(params);
  if (!params.size)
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
      closeResult();
      closeResult = () => {};
      fill(resultPanel, empty("Run a query", make("p", { class: "soft" }, `Times are now in ${timeZone()}.`)));
    },
    leave() {
      sidebar.close();
      running?.abort();
      closeResult();
    },
  };
}
