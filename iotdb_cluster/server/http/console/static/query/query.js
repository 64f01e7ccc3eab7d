// The Query view, which runs statements and shows their results.

import { button, empty, fill, make } from "../dom.js";
import { countOf, span } from "../formats.js";
import { RequestError, executeUpdate, rows, table } from "../server.js";
import { showResult } from "./result.js";
import { Completion } from "./completion.js";
import { Editor } from "./editor.js";
import { addToHistory, clearHistory, loadHistory } from "./history.js";
import { hasPassword, isRepeatable, locateError, split } from "./statements.js";

const ROWS = 1000;
const NOT_A_QUERY = 301; // the code of "Statement is not a query statement."
const EXAMPLES = [
  ["List series", "SHOW TIMESERIES root.** LIMIT 100"],
  ["Show the latest values", "SELECT LAST ** FROM root LIMIT 100"],
  ["Count series per database", "COUNT TIMESERIES root.** GROUP BY LEVEL = 1"],
  ["List running queries", "SHOW QUERY PROCESSLIST"],
];

/** Fetches the keywords and function names for completion. */
async function loadWords() {
  const [keywords, functions] = await Promise.all([
    fetch("words.json").then((response) => response.json()),
    table("SHOW FUNCTIONS").catch(() => []),
  ]);
  const names = functions.map((row) => row.FunctionName);
  return [
    ...keywords.map((word) => [word, "keyword"]),
    ...names.filter((name) => !keywords.includes(name)).map((name) => [name.toLowerCase(), "function"]),
  ];
}

/** Executes a statement and returns its rows, or null if it is not a query. */
async function executeStatement(sql, limit, signal, database) {
  try {
    return await rows(sql, limit, signal, database);
  } catch (error) {
    if (!(error instanceof RequestError) || error.code !== NOT_A_QUERY) throw error;
  }
  await executeUpdate(sql, database); // a write is not cancelled once it has started
  return null;
}

export function showQuery(view, params, updateUrl) {
  let running = null;
  let closeResult = () => {};
  const top = make("section", { class: "card ask" });
  const resultPanel = make("section", { class: "card answer", "aria-live": "polite" });
  const side = make("aside", { class: "card past" });
  fill(view, make("div", { class: "column" }, top, resultPanel), side);

  const editorBox = make("div");
  const runButton = button("Run", run, {
    symbol: "run",
    class: "main",
    title: "Ctrl-Enter; runs only the selection if there is one",
  });
  const cancelButton = button("Cancel", () => running?.abort(), { symbol: "close", hidden: true });
  const hint = "Database of tables (empty: tree)";
  const databaseInput = make("input", {
    placeholder: hint,
    "aria-label": hint,
    size: 28,
    value: params.get("database") ?? "",
  });
  const editor = new Editor(editorBox, { run, changed: () => completion?.offer() });
  fill(
    top,
    editorBox,
    make(
      "div",
      { class: "tools" },
      runButton,
      cancelButton,
      databaseInput,
      make("span", { class: "soft hint" }, "Ctrl-Enter runs, Ctrl-Space completes"),
    ),
  );
  let completion = null;
  loadWords()
    .then((vocabulary) => {
      completion = new Completion(editor, vocabulary);
      editor.words = new Set(vocabulary.filter(([, kind]) => kind === "keyword").map(([word]) => word));
      editor.paint();
    })
    .catch(() => {}); // the editor works without completion

  function showHistory() {
    const take = (sql) => () => {
      editor.text = sql;
      editor.field.focus();
    };
    const all = loadHistory();
    const old = all.map((sql) =>
      make("li", {}, make("button", { type: "button", class: "code", title: sql, on: { click: take(sql) } }, sql)),
    );
    const clear = all.length > 0 && button("Clear", () => (clearHistory(), showHistory()), { class: "link" });
    const examples = EXAMPLES.map(([title, sql]) =>
      make("li", {}, make("button", { type: "button", on: { click: () => (take(sql)(), run()) } }, title)),
    );
    fill(
      side,
      make("h2", {}, "Examples"),
      make("ul", {}, examples),
      make("h2", {}, "History ", clear),
      all.length ? make("ul", {}, old) : make("p", { class: "soft" }, "Your query history is stored in this browser."),
    );
  }

  function run() {
    if (running) return;
    completion?.close();
    const { selectionStart: from, selectionEnd: to } = editor.field;
    const offset = from < to ? from : 0;
    const statements = split(from < to ? editor.text.slice(from, to) : editor.text);
    if (!statements.length) return editor.field.focus();
    const database = databaseInput.value.trim() || undefined;
    const shared = !hasPassword(editor.text) && { sql: editor.text };
    updateUrl(new URLSearchParams({ ...shared, ...(database && { database }) }), false);
    return execute(statements, database, ROWS, offset);
  }

  /** Runs statements and shows the last result. `offset` is their position in the editor, or null for a rerun. */
  async function execute(statements, database, limit, offset) {
    if (running) return;
    running = new AbortController();
    [runButton.disabled, cancelButton.hidden] = [true, false];
    resultPanel.classList.add("busy");
    editor.mark(null);
    const startedAt = performance.now();
    const elapsed = () => span((performance.now() - startedAt) / 1000);
    const clock = setInterval(() => (cancelButton.lastChild.textContent = `Cancel, ${elapsed()}`), 1000);
    let index = 0;
    try {
      let result = null;
      for (; index < statements.length; index++) {
        addToHistory(statements[index].sql);
        result = await executeStatement(statements[index].sql, limit, running.signal, database);
      }
      closeResult();
      closeResult = () => {};
      const last = statements.at(-1);
      const again = limit === ROWS && isRepeatable(last.sql) && ((more) => execute([last], database, more, null));
      if (result) closeResult = await showResult(resultPanel, result, { took: elapsed(), again, database });
      else
        fill(
          resultPanel,
          empty("Done", make("p", { class: "soft" }, `${countOf(statements.length, "statement")} in ${elapsed()}`)),
        );
    } catch (error) {
      showFailure(error, statements, index, offset, elapsed());
    }
    clearInterval(clock);
    running = null;
    cancelButton.lastChild.textContent = "Cancel";
    [runButton.disabled, cancelButton.hidden] = [false, true];
    resultPanel.classList.remove("busy");
    showHistory();
  }

  function showFailure(error, statements, index, offset, elapsed) {
    const { sql, at: begin } = statements[index];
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
    const errorRange = locateError(error.message, sql);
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
    if (!errorRange || offset === null) return;
    const start = offset + begin;
    editor.mark({ from: start + errorRange.from, to: start + errorRange.to });
    editor.field.focus();
  }

  const start = () =>
    fill(
      resultPanel,
      empty("Run a query", make("p", { class: "soft" }, "Enter SQL above, or choose an example from the list.")),
    );
  editor.text = params.get("sql") ?? "";
  start();
  showHistory();
  editor.field.focus();
  return {
    follow(newParams) {
      editor.text = newParams.get("sql") ?? "";
      databaseInput.value = newParams.get("database") ?? "";
    },
    leave() {
      running?.abort();
      closeResult();
    },
  };
}
