// The Query view, which runs statements and shows their results.

import { button, empty, fill, make } from "../dom.js";
import { many, span } from "../formats.js";
import { Refused, change, rows, table } from "../server.js";
import { showAnswer } from "./answer.js";
import { Completion } from "./completion.js";
import { Editor } from "./editor.js";
import { forget, keep, past } from "./history.js";
import { hasPassword, isRepeatable, placeOf, split } from "./statements.js";

const ROWS = 1000;
const NO_QUERY = 301; // the code of "Statement is not a query statement."
const EXAMPLES = [
  ["List series", "SHOW TIMESERIES root.** LIMIT 100"],
  ["Show the latest values", "SELECT LAST ** FROM root LIMIT 100"],
  ["Count series per database", "COUNT TIMESERIES root.** GROUP BY LEVEL = 1"],
  ["List running queries", "SHOW QUERY PROCESSLIST"],
];

/** Fetches the keywords and function names for completion. */
async function knownWords() {
  const [keywords, functions] = await Promise.all([
    fetch("words.json").then((answer) => answer.json()),
    table("SHOW FUNCTIONS").catch(() => []),
  ]);
  const names = functions.map((one) => one.FunctionName);
  return [
    ...keywords.map((word) => [word, "keyword"]),
    ...names.filter((name) => !keywords.includes(name)).map((name) => [name.toLowerCase(), "function"]),
  ];
}

/** Executes a statement and returns its rows, or null if it is not a query. */
async function carriedOut(sql, limit, signal, database) {
  try {
    return await rows(sql, limit, signal, database);
  } catch (error) {
    if (!(error instanceof Refused) || error.code !== NO_QUERY) throw error;
  }
  await change(sql, database); // a write is not cancelled once it has started
  return null;
}

export function showQuery(view, words, remember) {
  let running = null;
  let leaveAnswer = () => {};
  const top = make("section", { class: "card ask" });
  const answer = make("section", { class: "card answer", "aria-live": "polite" });
  const side = make("aside", { class: "card past" });
  fill(view, make("div", { class: "column" }, top, answer), side);

  const place = make("div");
  const runs = button("Run", run, {
    symbol: "run",
    class: "main",
    title: "Ctrl-Enter; runs only the selection if there is one",
  });
  const cancels = button("Cancel", () => running?.abort(), { symbol: "close", hidden: true });
  const hint = "Database of tables (empty: tree)";
  const model = make("input", { placeholder: hint, "aria-label": hint, size: 28, value: words.get("database") ?? "" });
  const editor = new Editor(place, { run, changed: () => completion?.offer() });
  fill(
    top,
    place,
    make(
      "div",
      { class: "tools" },
      runs,
      cancels,
      model,
      make("span", { class: "soft hint" }, "Ctrl-Enter runs, Ctrl-Space completes"),
    ),
  );
  let completion = null;
  knownWords()
    .then((known) => {
      completion = new Completion(editor, known);
      editor.words = new Set(known.filter(([, kind]) => kind === "keyword").map(([word]) => word));
      editor.paint();
    })
    .catch(() => {}); // the editor works without completion

  function showPast() {
    const take = (sql) => () => {
      editor.text = sql;
      editor.field.focus();
    };
    const all = past();
    const old = all.map((sql) =>
      make("li", {}, make("button", { type: "button", class: "code", title: sql, on: { click: take(sql) } }, sql)),
    );
    const clear = all.length > 0 && button("Clear", () => (forget(), showPast()), { class: "link" });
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
    const database = model.value.trim() || undefined;
    const shared = !hasPassword(editor.text) && { sql: editor.text };
    remember(new URLSearchParams({ ...shared, ...(database && { database }) }), false);
    return execute(statements, database, ROWS, offset);
  }

  /** Runs statements and shows the last result. `offset` is their position in the editor, or null if they left it. */
  async function execute(statements, database, limit, offset) {
    if (running) return;
    running = new AbortController();
    [runs.disabled, cancels.hidden] = [true, false];
    answer.classList.add("busy");
    editor.mark(null);
    const began = performance.now();
    const took = () => span((performance.now() - began) / 1000);
    const clock = setInterval(() => (cancels.lastChild.textContent = `Cancel, ${took()}`), 1000);
    let at = 0;
    try {
      let found = null;
      for (; at < statements.length; at++) {
        keep(statements[at].sql);
        found = await carriedOut(statements[at].sql, limit, running.signal, database);
      }
      leaveAnswer();
      leaveAnswer = () => {};
      const last = statements.at(-1);
      const again = limit === ROWS && isRepeatable(last.sql) && ((more) => execute([last], database, more, null));
      if (found) leaveAnswer = await showAnswer(answer, found, { took: took(), again, database });
      else
        fill(
          answer,
          empty("Done", make("p", { class: "soft" }, `${many(statements.length, "statement")} in ${took()}`)),
        );
    } catch (error) {
      showFailure(error, statements, at, offset, took());
    }
    clearInterval(clock);
    running = null;
    cancels.lastChild.textContent = "Cancel";
    [runs.disabled, cancels.hidden] = [false, true];
    answer.classList.remove("busy");
    showPast();
  }

  function showFailure(error, statements, at, offset, took) {
    const { sql, at: begin } = statements[at];
    const before =
      at > 0 &&
      make("p", { class: "soft" }, `${many(at, "statement")} before it ${at > 1 ? "were" : "was"} executed.`);
    if (error.name === "AbortError") {
      fill(
        answer,
        empty("Cancelled", make("p", { class: "soft" }, `after ${took}; the node has stopped the query`), before),
      );
      return;
    }
    const wrong = placeOf(error.message, sql);
    fill(
      answer,
      make(
        "div",
        { class: "failure", role: "alert" },
        make("h2", { class: "wrong" }, error.code ? `Failed (${error.code})` : "No response"),
        make("p", {}, error.message),
        before,
      ),
    );
    if (!wrong || offset === null) return;
    const start = offset + begin;
    editor.mark({ from: start + wrong.from, to: start + wrong.to });
    editor.field.focus();
  }

  const start = () =>
    fill(
      answer,
      empty("Run a query", make("p", { class: "soft" }, "Enter SQL above, or choose an example from the list.")),
    );
  editor.text = words.get("sql") ?? "";
  start();
  showPast();
  editor.field.focus();
  return {
    follow(now) {
      editor.text = now.get("sql") ?? "";
      model.value = now.get("database") ?? "";
    },
    leave() {
      running?.abort();
      leaveAnswer();
    },
  };
}
