// The sidebar: a search field above the series tree or the search results.

import { button, empty, fill, icon, make } from "../dom.js";
import { countOf } from "../formats.js";
import { repeat } from "../ticking.js";
import { isPattern } from "./paths.js";
import { list } from "./series.js";
import { Tree } from "./tree.js";

const PAGE = 100;
const DEBOUNCE_MS = 250;
const NEWEST_MS = 15_000;
const FIRST_INSERT = "INSERT INTO root.factory.boiler1(time, temperature, running) VALUES (now(), 71.5, true)";

/** Creates the sidebar. `pick(path)` is called when a series or pattern is chosen. */
export function makeSearch(parent, pick) {
  const results = make("div", { class: "tree", role: "tree", "aria-label": "Series", "aria-multiselectable": "true" });
  const statusLine = make("p", { class: "told soft", role: "status" });
  const field = make("input", {
    type: "search",
    placeholder: "Search, or root.*.temperature",
    "aria-label": "Search series",
    spellcheck: false,
    autocomplete: "off",
    on: { input: onInput, keydown: onKeyDown },
  });
  const tree = new Tree(results, pick);
  fill(parent, make("label", { class: "search" }, icon("search"), field), statusLine, results);
  let timer;
  let controller;

  function onInput() {
    clearTimeout(timer);
    timer = setTimeout(search, DEBOUNCE_MS);
  }

  function onKeyDown(event) {
    if (event.key === "Escape" && field.value) {
      field.value = "";
      search();
    } else if (event.key === "ArrowDown") results.querySelector('.row[tabindex="0"]')?.focus();
    else if (event.key === "Enter" && isPath(field.value.trim())) pick(field.value.trim());
    else return;
    event.preventDefault();
  }

  async function search() {
    controller?.abort();
    controller = new AbortController();
    const { signal } = controller;
    const text = field.value.trim();
    try {
      if (text) await showMatches(text, signal);
      else await showTree();
    } catch (error) {
      if (error.name !== "AbortError") fill(statusLine, make("span", { class: "wrong" }, error.message));
    }
  }

  async function showTree() {
    fill(statusLine, "loading ...");
    const hasNodes = await tree.open();
    fill(statusLine);
    if (!hasNodes) fill(results, emptyState());
  }

  async function showMatches(text, signal) {
    fill(statusLine, "searching ...");
    const pattern = !isPath(text) ? "root.**" : isPattern(text) ? text : `${text.replace(/\.$/, "")}.**`;
    let containing = "";
    const page = async (offset) => {
      const series = await list(pattern, { limit: PAGE, offset, containing, signal });
      if (!offset) results.replaceChildren();
      const count = countOf(offset + series.length, "series", "series");
      const draw = isPath(text) && isPattern(text) && series.length > 0;
      fill(
        statusLine,
        `${series.more ? "the first " : ""}${count}`,
        draw && button("Draw matches", () => pick(text), { class: "link" }),
      );
      const more = series.more && button("More", () => (more.remove(), page(offset + PAGE)), { class: "more" });
      const showing = tree.showFound(series);
      if (more) results.append(more);
      await showing;
      return series.length;
    };
    for (containing of isPath(text) ? [""] : spellings(text)) if (await page(0)) return;
  }

  const ready = search();
  const end = repeat(
    () => ready.then(() => tree.refresh()).catch(() => {}),
    () => NEWEST_MS,
  );
  return {
    ready,
    mark: (colors) => tree.mark(colors),
    focus: () => field.focus(),
    end() {
      controller?.abort();
      clearTimeout(timer);
      end();
    },
  };
}

/** Returns case variants of a search term, because the node's search is case-sensitive. */
const spellings = (text) =>
  new Set([text, text.toLowerCase(), text[0].toUpperCase() + text.slice(1).toLowerCase(), text.toUpperCase()]);

const isPath = (text) => /^root(\.|$)/.test(text);

function emptyState() {
  const params = new URLSearchParams({ sql: FIRST_INSERT });
  return empty(
    "No data yet",
    make("p", {}, "The first insert creates its series automatically. For example:"),
    make("pre", {}, FIRST_INSERT),
    make("a", { href: `#query?${params}`, class: "button main" }, "Open it in Query"),
    make(
      "p",
      { class: "soft" },
      "If you lack access to existing data, an administrator can run GRANT READ ON root.** TO USER <your name>.",
    ),
  );
}
