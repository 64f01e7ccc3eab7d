// Completes keywords, functions and path nodes at the caret.

import { fill, make } from "../dom.js";
import { lastNode } from "../explore/paths.js";
import { table } from "../server.js";

const SHOWN_MAX = 12;
const NODES_MAX = 300;
const CACHE_MS = 30_000;
const TYPED = /[\w.`*$@#%&+\u2e80-\u9fff-]*$/;
const childCache = new Map(); // path -> [time of the request, promise of the child names]

function childNames(path) {
  const cached = childCache.get(path);
  if (cached && Date.now() - cached[0] < CACHE_MS) return cached[1];
  const request = table(`SHOW CHILD PATHS ${path} LIMIT ${NODES_MAX}`, NODES_MAX)
    .then((rows) => rows.map((row) => lastNode(row.ChildPaths)))
    .catch(() => []); // running the statement will report the error
  childCache.set(path, [Date.now(), request]);
  return request;
}

export class Completion {
  /** Attaches completion to an editor. `words` are [word, kind] pairs, such as ["SELECT", "keyword"]. */
  constructor(editor, words) {
    Object.assign(this, { editor, words, choices: [], at: 0, turn: 0 });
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
    const typed = TYPED.exec(before)[0];
    const dot = typed.lastIndexOf(".");
    const prefix = typed.slice(dot + 1).toLowerCase();
    if (!explicit && dot < 0 && prefix.length < 2) return this.close();
    const candidates = dot >= 0 ? await this.nodes(typed.slice(0, dot)) : await this.names(before, prefix);
    if (turn !== this.turn) return;
    const matches = candidates.filter(([name]) => name.toLowerCase().startsWith(prefix) && name !== typed);
    this.choices = matches.slice(0, SHOWN_MAX);
    this.from = field.selectionStart - (typed.length - dot - 1);
    this.upper = prefix && typed !== typed.toLowerCase();
    this.show();
  }

  async nodes(path) {
    const from = this.device();
    const fullPath = path.startsWith("root") ? path : from && `${from}.${path}`;
    return fullPath ? (await childNames(fullPath)).map((name) => [name, "path"]) : [];
  }

  /** Returns the candidates: series of the statement's device, then keywords and functions. */
  async names(before, prefix) {
    const device = /\b(from|into)\s+\S*$/i.test(before) ? null : this.device();
    const series = device ? (await childNames(device)).map((name) => [name, "series"]) : [];
    const root = "root".startsWith(prefix) ? [["root", "path"]] : [];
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
      this.choices.map(([name, kind], index) =>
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
    const [name, kind] = this.choices[index];
    const word = kind === "keyword" && !this.upper ? name.toLowerCase() : name;
    this.editor.replace(this.from, this.editor.field.selectionStart, kind === "function" ? `${word}(` : word);
    this.close();
  }

  onKeyDown(event) {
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
