// DOM helpers. Strings are only ever set as text, so stored data cannot become markup.

import { number } from "./formats.js";

/**
 * Creates an element. In `options`, `on` has event listeners, `data` the dataset and `style` CSS properties. Other
 * keys are set as properties if the element has them, else as attributes. Null and false children are omitted.
 */
export function make(tag, options = {}, ...children) {
  const element = document.createElement(tag);
  for (const [name, value] of Object.entries(options)) {
    if (value === undefined || value === null) continue;
    if (name === "on") for (const [event, listener] of Object.entries(value)) element.addEventListener(event, listener);
    else if (name === "data") Object.assign(element.dataset, value);
    else if (name === "style")
      for (const [key, setting] of Object.entries(value)) element.style.setProperty(key, setting);
    else if (name === "class") element.className = value;
    else if (name in element && !name.startsWith("aria")) element[name] = value;
    else element.setAttribute(name, value);
  }
  element.append(...visibleChildren(children));
  return element;
}

const visibleChildren = (children) =>
  children.flat().filter((child) => child !== null && child !== undefined && child !== false);

/** Replaces all children of an element. */
export function fill(element, ...children) {
  element.replaceChildren(...visibleChildren(children));
  return element;
}

const SVG = "http://www.w3.org/2000/svg";

export function makeSvg(tag, attributes = {}, ...children) {
  const element = document.createElementNS(SVG, tag);
  for (const [name, value] of Object.entries(attributes)) element.setAttribute(name, value);
  element.append(...visibleChildren(children));
  return element;
}

// SVG paths on a 16 x 16 grid.
const ICONS = {
  add: "M8 3v10M3 8h10",
  back: "M7 3 2.5 8 7 13M3 8h10.5",
  bell: "M4 11.5V7a4 4 0 0 1 8 0v4.5M2.5 11.5h11M6.8 13.8h2.4",
  close: "m4 4 8 8m0-8-8 8",
  clock: "M8 2a6 6 0 1 0 0 12A6 6 0 0 0 8 2Zm0 3v3.2l2.2 1.4",
  database: "M3 4c0-2.4 10-2.4 10 0s-10 2.4-10 0v8c0 2.4 10 2.4 10 0V4M3 8c0 2.4 10 2.4 10 0",
  filter: "M2.5 3h11L9.5 8.2V13l-3-1.5V8.2Z",
  fleet: "m8 2 6 3-6 3-6-3ZM2 8l6 3 6-3M2 11l6 3 6-3",
  previous: "M10 3.5 5.5 8l4.5 4.5",
  reload: "M13 8a5 5 0 1 1-1.6-3.7L13 6m0-3.5V6H9.5",
  table: "M2.5 3h11v10h-11ZM2.5 6.5h11M6.5 6.5V13",
  zoomOut: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9ZM10.4 10.4l3.4 3.4M5 7h4",
  moon: "M13 9.6A5.6 5.6 0 0 1 6.4 3 5.6 5.6 0 1 0 13 9.6Z",
  open: "m6 3.5 4.5 4.5L6 12.5",
  out: "M6.5 2.5h-4v11h4M6 8h7.5M10.5 4.8 13.7 8l-3.2 3.2",
  run: "M4.5 2.8v10.4L13 8Z",
  save: "M8 2.5v7.5M4.8 7 8 10.2 11.2 7M2.5 13.5h11",
  screen: "M2 3h12v8H2ZM5.5 13.5h5M8 11v2.5",
  search: "M7 2.5a4.5 4.5 0 1 0 0 9 4.5 4.5 0 0 0 0-9ZM10.4 10.4l3.4 3.4",
  tree: "M2.5 3.5h11M5.5 8h8M5.5 12.5h8",
  link: "M6.5 9.5 9.5 6.5M7 4.5l1.6-1.6a3.1 3.1 0 0 1 4.4 4.4L11.4 9M9 11.5l-1.6 1.6a3.1 3.1 0 0 1-4.4-4.4L4.6 7",
};

export function icon(name) {
  return makeSvg(
    "svg",
    { viewBox: "0 0 16 16", class: "icon", "aria-hidden": "true" },
    makeSvg("path", { d: ICONS[name] }),
  );
}

/** Creates a button. A `bare` one shows only its icon, with `label` as its tooltip and accessible name. */
export function button(label, onClick, { symbol, bare = false, ...options } = {}) {
  const labelOptions = bare ? { "aria-label": label, title: label } : {};
  return make(
    "button",
    { type: "button", ...labelOptions, ...options, on: { click: onClick } },
    symbol && icon(symbol),
    !bare && make("span", {}, label),
  );
}

/** Shows a brief notification at the edge of the page. An error or one with a link stays longer. */
export function note(content, isError = false) {
  const element = make("p", { class: isError ? "note bad" : "note" }, content);
  document.getElementById("notes").append(element);
  setTimeout(() => element.remove(), isError || element.querySelector("a") ? 8000 : 3000);
}

/** Creates an empty-state placeholder with a title and advice. */
export function empty(title, ...children) {
  return make("div", { class: "empty" }, make("h2", {}, title), ...children);
}

const CONTROLS = "a, button, input, select, summary";

/** Replaces all children like `fill`, and moves the focus to the new control with the same `data-key` or position. */
export function refill(element, ...children) {
  const focused = [...element.querySelectorAll(CONTROLS)].indexOf(document.activeElement);
  const key = document.activeElement?.dataset.key;
  fill(element, ...children);
  if (focused < 0) return;
  const all = [...element.querySelectorAll(CONTROLS)];
  const controls = key === undefined ? all.slice(0, focused + 1) : all.filter((control) => control.dataset.key === key);
  controls.findLast((control) => !control.disabled)?.focus({ preventScroll: true });
}

/** Creates a drop-down list of [value, text] pairs. `onChange` receives the chosen value. */
export function dropDown(label, choices, selected, onChange) {
  const options = choices.map(([value, text]) => make("option", { selected: value === selected }, text));
  const change = (event) => onChange(choices[event.target.selectedIndex][0]);
  return make("select", { "aria-label": label, on: { change } }, options);
}

/** Creates "21–40 of 5,000" between two buttons, or returns false for a single page. Pages count from 0. */
export function pager({ page, size, total }, onChange) {
  const [first, last, all] = [page * size + 1, Math.min(total, (page + 1) * size), total].map(number);
  const step = (label, symbol, target) =>
    button(label, () => onChange(target), {
      symbol,
      bare: true,
      class: "quiet",
      disabled: target < 0 || target * size >= total,
    });
  return (
    total > size &&
    make(
      "span",
      { class: "pager" },
      step("Previous page", "previous", page - 1),
      `${first}–${last} of ${all}`,
      step("Next page", "open", page + 1),
    )
  );
}

/** Creates a table from its headings and rows of cell contents. */
export function grid(headings, rows) {
  const row = (tag, cells) =>
    make(
      "tr",
      {},
      cells.map((cell) => make(tag, {}, cell)),
    );
  return make(
    "table",
    { class: "grid" },
    make("thead", {}, row("th", headings)),
    make(
      "tbody",
      {},
      rows.map((cells) => row("td", cells)),
    ),
  );
}
