// Completes keywords, functions and names at the caret.

import { fill, make } from "../dom.js";
import { tokens } from "./statements.js";

const SHOWN_MAX = 12;
const TYPED_PATH = /[\p{L}\w.`*$@#%&+-]*$/u;
const TYPED_NAME = /[\p{L}\w."]*$/u;

export class Completion {
  /** Attaches completion to an editor. `vocabulary()` returns a promise of the current vocabulary. */
  constructor(editor, vocabulary) {
    Object.assign(this, { editor, vocabulary, choices: [], at: 0, turn: 0 });
    this.list = make("ul", { class: "choices card", role: "listbox", hidden: true });
    editor.field.parentElement.append(this.list);
    editor.field.addEventListener("keydown", (event) => this.onKeyDown(event), { capture: true });
    editor.field.addEventListener("blur", () => this.close());
  }

  close() {
    this.turn += 1;
    this.list.hidden = true;
  }

  /** Shows the matching completions. Without a typed prefix, it does so only on an explicit request. */
  async offer(explicit = false) {
    const turn = ++this.turn;
    const { field } = this.editor;
    const before = field.value.slice(0, field.selectionStart);
    const typed = (this.editor.ofTables ? TYPED_NAME : TYPED_PATH).exec(before)[0];
    const dot = typed.lastIndexOf(".");
    const prefix = typed
      .slice(dot + 1)
      .replace(/^["`]/, "")
      .toLowerCase();
    const isLiteral = ["text", "comment", "number"].includes(tokens(before, this.editor.ofTables).at(-1)?.kind);
    this.list.hidden = true;
    if (!explicit && (isLiteral || (dot < 0 && prefix.length < 2))) return;
    const vocabulary = await this.vocabulary();
    const candidates = await vocabulary.candidates({
      statement: before.split(";").at(-1) + field.value.slice(before.length).split(";")[0],
      before: before.slice(0, before.length - typed.length),
      qualifier: dot < 0 ? null : typed.slice(0, dot),
    });
    if (turn !== this.turn) return;
    const matches = Map.groupBy(
      candidates.filter(({ name }) => name.toLowerCase().startsWith(prefix)),
      ({ name }) => name.toLowerCase(),
    );
    // After a complete word, Enter must start a new line.
    if (!explicit && matches.has(prefix)) return;
    this.choices = [...matches.values()].slice(0, SHOWN_MAX).map(([first]) => first);
    this.from = field.selectionStart - (typed.length - dot - 1);
    this.upper = prefix && typed !== typed.toLowerCase();
    this.show();
  }

  show() {
    this.at = 0;
    this.list.hidden = !this.choices.length;
    if (this.list.hidden) return;
    fill(
      this.list,
      this.choices.map(({ name, kind }, index) =>
        make(
          "li",
          { role: "option", on: { pointerdown: (event) => (event.preventDefault(), this.take(index)) } },
          name,
          make("span", { class: "soft" }, kind),
        ),
      ),
    );
    const { left, bottom } = this.editor.spot(this.from);
    this.list.style.left = `${Math.min(left, this.editor.field.clientWidth - 220)}px`;
    this.list.style.top = `${bottom + 4}px`;
    this.point(0);
  }

  point(index) {
    this.at = (index + this.choices.length) % this.choices.length;
    [...this.list.children].forEach((item, position) =>
      item.setAttribute("aria-selected", String(position === this.at)),
    );
    this.list.children[this.at].scrollIntoView({ block: "nearest" });
  }

  take(index) {
    const { name, kind, text = name } = this.choices[index];
    const word = kind === "keyword" && !this.upper ? name.toLowerCase() : text;
    this.editor.replace(this.from, this.editor.field.selectionStart, kind === "function" ? `${word}(` : word);
    this.close();
  }

  onKeyDown(event) {
    if (event.key === " " && event.ctrlKey) this.offer(true);
    else if (this.list.hidden || event.ctrlKey || event.metaKey) return;
    else if (event.key === "ArrowDown") this.point(this.at + 1);
    else if (event.key === "ArrowUp") this.point(this.at - 1);
    else if (event.key === "Tab" || event.key === "Enter") this.take(this.at);
    else if (event.key === "Escape") this.close();
    else return;
    event.preventDefault();
    event.stopImmediatePropagation();
  }
}
