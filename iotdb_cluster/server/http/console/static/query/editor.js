// The SQL editor: a transparent text area over a syntax-highlighted copy of its text.

import { fill, make } from "../dom.js";
import { tokens } from "./statements.js";

export class Editor {
  /**
   * Creates the editor. `run(isAll)` is called for Ctrl-Enter, and `changed()` after each change. `shaded()` returns
   * the range { from, to } to shade, or null.
   */
  constructor(parent, { run, changed, shaded }) {
    this.shaded = shaded;
    this.words = new Set();
    this.ofTables = false;
    this.colours = make("pre", { class: "colours", "aria-hidden": "true" });
    this.field = make("textarea", {
      class: "code",
      spellcheck: false,
      autocomplete: "off",
      autocapitalize: "off",
      "aria-label": "SQL",
      rows: 5,
      on: {
        input: () => (this.paint(), changed()),
        keydown: (event) => this.onKeyDown(event, run),
        selectionchange: () => JSON.stringify(shaded()) !== JSON.stringify(this.shade) && this.paint(this.errorRange),
      },
    });
    fill(parent, make("div", { class: "editor" }, this.colours, this.field));
  }

  get text() {
    return this.field.value;
  }

  set text(value) {
    this.field.value = value;
    this.paint();
  }

  onKeyDown(event, run) {
    if (event.key !== "Enter" || !(event.ctrlKey || event.metaKey)) return;
    event.preventDefault();
    if (!event.repeat) run(event.shiftKey);
  }

  /** Replaces a range with `text` as if it were typed, so that the browser can undo it. */
  replace(from, to, text) {
    this.field.focus();
    this.field.setSelectionRange(from, to);
    if (!document.execCommand("insertText", false, text)) this.field.setRangeText(text, from, to, "end");
    this.paint();
  }

  mark(range) {
    this.paint(range);
    if (range) this.field.setSelectionRange(range.from, range.from);
  }

  paint(errorRange = null) {
    this.errorRange = errorRange;
    const marked = (offset) => errorRange && offset >= errorRange.from && offset < errorRange.to;
    const partOf = ({ kind, text, at }) => {
      const style = kind === "word" && this.words.has(text.toUpperCase()) ? "keyword" : kind;
      return style === "other" && !marked(at) ? text : make("span", { class: marked(at) ? "mistake" : style }, text);
    };
    const all = tokens(this.text, this.ofTables);
    const parts = (from, to) => all.filter(({ at }) => from <= at && at < to).map(partOf);
    this.shade = this.shaded();
    const { from, to } = this.shade ?? { from: 0, to: 0 };
    fill(this.colours, parts(0, from), make("span", { class: "current" }, parts(from, to)), parts(to, Infinity), "\n");
  }

  /** Returns the position of a text offset as { left, bottom }, relative to the editor. */
  spot(offset) {
    const range = document.createRange();
    const walk = document.createTreeWalker(this.colours, NodeFilter.SHOW_TEXT);
    let remaining = offset;
    for (let node = walk.nextNode(); node; node = walk.nextNode()) {
      if (remaining <= node.length) {
        range.setStart(node, remaining);
        range.setEnd(node, Math.min(node.length, remaining + 1));
        break;
      }
      remaining -= node.length;
    }
    const [box, editorBox] = [range.getBoundingClientRect(), this.colours.getBoundingClientRect()];
    return { left: box.left - editorBox.left, bottom: box.bottom - editorBox.top };
  }
}
