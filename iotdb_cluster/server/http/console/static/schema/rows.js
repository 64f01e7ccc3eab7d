// The rows of the sidebar: branches that load on demand, selectable leaves, paging and keyboard navigation.

import { fill, icon, make } from "../dom.js";
import { number } from "../formats.js";

const PAGE_ROWS = 200;

export const errorRow = (error) => make("p", { class: "wrong more" }, error.message);
export const textRow = (text) => make("p", { class: "soft more" }, text);

export const row = (options, ...children) =>
  make("button", { type: "button", class: "row", role: "treeitem", tabIndex: -1, ...options }, ...children);

export const nameAndDetail = (name, detail) => [
  make("span", { class: "name" }, name),
  make("span", { class: "type" }, detail),
];

/** Creates a row that can be selected. `id` identifies it for `Sidebar.mark`. */
export const leaf = ({ id, name, detail, title = name }, onClick) =>
  row(
    { class: "row leaf", title, data: { path: id }, on: { click: onClick } },
    make("span", { class: "mark" }),
    nameAndDetail(name, detail),
  );

/** Creates a row that expands. `load(container)` adds its children, and may return a number to show beside it. */
export function branch({ id, name, symbol, detail = "", title = name, isOpen = false }, load) {
  const below = make("div", { role: "group", class: "below", hidden: true });
  const head = row(
    { title, data: { path: id }, "aria-expanded": "false", on: { click: toggle } },
    icon("open"),
    symbol && icon(symbol),
    nameAndDetail(name, detail),
  );
  let isLoaded = false;

  async function toggle() {
    below.hidden = !below.hidden;
    head.setAttribute("aria-expanded", String(!below.hidden));
    if (below.hidden || isLoaded) return;
    isLoaded = true;
    head.classList.add("busy");
    try {
      const total = await load(fill(below));
      if (total > 1) head.lastChild.textContent = [detail, number(total)].filter(Boolean).join(" · ");
      if (!below.childElementCount) below.append(textRow("empty"));
    } catch (error) {
      isLoaded = false;
      below.append(errorRow(error));
    }
    head.classList.remove("busy");
  }

  if (isOpen) toggle();
  return make("div", { class: "branch" }, head, below);
}

/** Appends the first page of a listing, and a row that adds the next. `render(item)` returns a row, or false. */
export async function appendPages(container, { total, page }, render, size = PAGE_ROWS) {
  async function rowsFrom(offset) {
    const rows = (await page(offset, size)).map(render).filter(Boolean);
    if (offset + size >= total) return rows;
    const click = async () => {
      more.disabled = true;
      const added = await rowsFrom(offset + size).catch((error) => [errorRow(error)]);
      more.replaceWith(...added);
      (added[0]?.querySelector(".row") ?? added[0])?.focus();
    };
    const more = row(
      { class: "row action", on: { click } },
      nameAndDetail("More", `${number(offset + size)} of ${number(total)}`),
    );
    return [...rows, more];
  }
  container.append(...(await rowsFrom(0)));
}

/** Lets the arrow keys move through the rows. Only the row that last had the focus is a tab stop. */
export function addNavigation(tree) {
  tree.addEventListener("focusin", ({ target }) => {
    if (!target.matches(".row")) return;
    for (const stop of tree.querySelectorAll('.row[tabindex="0"]')) stop.tabIndex = -1;
    target.tabIndex = 0;
  });
  tree.addEventListener("keydown", (event) => {
    const { target, key } = event;
    if (target.matches("input") && key !== "ArrowDown" && key !== "ArrowUp") return;
    const rows = [...tree.querySelectorAll(".row, input")].filter((element) => element.offsetParent !== null);
    const index = rows.indexOf(target);
    if (index < 0) return;
    const expanded = target.getAttribute("aria-expanded");
    const next = {
      ArrowDown: rows[index + 1],
      ArrowUp: rows[index - 1],
      ArrowLeft: target.closest(".below")?.previousElementSibling,
      ArrowRight: expanded && rows[index + 1],
      Home: rows[0],
      End: rows.at(-1),
    }[key];
    if ((key === "ArrowRight" && expanded === "false") || (key === "ArrowLeft" && expanded === "true")) target.click();
    else if (next) next.focus();
    else return;
    event.preventDefault();
  });
}
