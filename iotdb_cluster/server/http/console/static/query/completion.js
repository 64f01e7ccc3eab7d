// Completes keywords, functions and path nodes at the caret.

import { fill, make } from "../dom.js";
import { lastNode } from "../explore/paths.js";
import { table } from "../server.js";

const SHOWN_MAX = 12;
const NODES_MAX = 300;
const KEPT_MS = 30_000;
const TYPED = /[\w.`*$@#%&+\u2e80-\u9fff-]*$/;
const levels = new Map(); // path -> [when, promise of the names below]

function below(path) {
  const known = levels.get(path);
  if (known && Date.now() - known[0] < KEPT_MS) return known[1];
  const asked = table(`SHOW CHILD PATHS ${path} LIMIT ${NODES_MAX}`, NODES_MAX)
    .then((found) => found.map((one) => lastNode(one.ChildPaths)))
    .catch(() => []); // running the statement will report the error
  levels.set(path, [Date.now(), asked]);
  return asked;
}

export class Completion {
  /** Attaches completion to an editor. `words` are [word, kind] pairs, such as ["SELECT", "keyword"]. */
  constructor(editor, words) {
    Object.assign(this, { editor, words, choices: [], at: 0, turn: 0 });
    this.list = make("ul", { class: "choices card", role: "listbox", hidden: true });
    editor.field.parentElement.append(this.list);
    editor.field.addEventListener("keydown", (event) => this.keyed(event), { capture: true });
    editor.field.addEventListener("blur", () => this.close());
  }

  close() {
    this.turn += 1;
    this.list.hidden = true;
  }

  /** Shows the matching completions. Without a typed prefix, it does so only on an explicit request. */
  async offer(asked = false) {
    const turn = ++this.turn;
    const { field } = this.editor;
    const before = field.value.slice(0, field.selectionStart);
    const typed = TYPED.exec(before)[0];
    const dot = typed.lastIndexOf(".");
    const begun = typed.slice(dot + 1).toLowerCase();
    if (!asked && dot < 0 && begun.length < 2) return this.close();
    const found = dot >= 0 ? await this.nodes(typed.slice(0, dot)) : await this.names(before, begun);
    if (turn !== this.turn) return;
    const fits = found.filter(([name]) => name.toLowerCase().startsWith(begun) && name !== typed);
    this.choices = fits.slice(0, SHOWN_MAX);
    this.from = field.selectionStart - (typed.length - dot - 1);
    this.upper = begun && typed !== typed.toLowerCase();
    this.show();
  }

  async nodes(path) {
    const from = this.device();
    const whole = path.startsWith("root") ? path : from && `${from}.${path}`;
    return whole ? (await below(whole)).map((name) => [name, "path"]) : [];
  }

  /** Returns the candidates: series of the statement's device, then keywords and functions. */
  async names(before, begun) {
    const device = /\b(from|into)\s+\S*$/i.test(before) ? null : this.device();
    const series = device ? (await below(device)).map((name) => [name, "series"]) : [];
    const root = "root".startsWith(begun) ? [["root", "path"]] : [];
    return [...series, ...root, ...this.words];
  }

  device() {
    return /\bfrom\s+(root(?:\.[^\s,;()*]+)*)/i.exec(this.editor.text)?.[1].replace(/\.$/, "");
  }

  show() {
    this.at = 0;
    this.list.hidden = !this.choices.length;
    if (this.list.hidden) return;
    fill(
      this.list,
      this.choices.map(([name, kind], at) =>
        make(
          "li",
          { role: "option", on: { pointerdown: (event) => (event.preventDefault(), this.take(at)) } },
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

  point(at) {
    this.at = (at + this.choices.length) % this.choices.length;
    [...this.list.children].forEach((one, place) => one.setAttribute("aria-selected", String(place === this.at)));
    this.list.children[this.at].scrollIntoView({ block: "nearest" });
  }

  take(at) {
    const [name, kind] = this.choices[at];
    const word = kind === "keyword" && !this.upper ? name.toLowerCase() : name;
    this.editor.replace(this.from, this.editor.field.selectionStart, kind === "function" ? `${word}(` : word);
    this.close();
  }

  keyed(event) {
    if (event.key === " " && event.ctrlKey) this.offer(true);
    else if (this.list.hidden || event.ctrlKey) return;
    else if (event.key === "ArrowDown") this.point(this.at + 1);
    else if (event.key === "ArrowUp") this.point(this.at - 1);
    else if (event.key === "Tab" || event.key === "Enter") this.take(this.at);
    else if (event.key === "Escape") this.close();
    else return;
    event.preventDefault();
    event.stopImmediatePropagation();
  }
}
