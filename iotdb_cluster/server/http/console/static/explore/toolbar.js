// The toolbar above the chart, for choosing the time range, exporting and sharing.

import { button, fill, make } from "../dom.js";
import { formatTime } from "../formats.js";
import { RECENT_RANGES } from "./ranges.js";

const local = (ms) => formatTime(Math.floor(ms / 1000) * 1000).replace(" ", "T");

/** Creates the toolbar, with the callbacks `chosen(range)`, `back()`, `csv()`, `png()` and `share()`. */
export function makeToolbar(parent, { chosen, back, csv, png, share }) {
  const select = make(
    "select",
    { "aria-label": "Time range", on: { change: onSelect } },
    ...RECENT_RANGES.map(([name, text]) => make("option", { value: name }, `last ${text}`)),
    make("option", { value: "all" }, "all data"),
    make("option", { value: "own" }, "from ... to ..."),
  );
  const times = ["from", "to"].map((name) =>
    make("input", { type: "datetime-local", step: 1, name, "aria-label": name, required: true }),
  );
  const customRange = make(
    "form",
    { class: "own", hidden: true, on: { submit: onCustomRange, change: onCustomRange } },
    times[0],
    "–",
    times[1],
  );
  const backward = button("Back", back, { symbol: "back", title: "previous range (Backspace)" });
  const live = make("span", { class: "live", title: "new points appear automatically" }, "live");
  let extent = null;

  function onSelect() {
    customRange.hidden = select.value !== "own";
    if (select.value === "all") chosen({ all: true });
    else if (select.value !== "own") chosen({ last: select.value });
    else fillIn();
  }

  function fillIn() {
    if (extent) [times[0].value, times[1].value] = [local(extent.from), local(extent.to)];
  }

  function onCustomRange(event) {
    event.preventDefault();
    const [from, to] = times.map((input) => new Date(input.value).getTime());
    times[1].setCustomValidity(from < to ? "" : "the end must be after the start");
    if (from < to) chosen({ from, to });
    else if (from >= to) times[1].reportValidity();
  }

  fill(
    parent,
    backward,
    select,
    customRange,
    live,
    make("span", { class: "gap" }),
    button("Copy link", share, { symbol: "link", bare: true }),
    button("CSV", csv, { title: "save the charted values as CSV" }),
    button("PNG", png, { title: "save the chart as an image" }),
  );

  return {
    /** Displays the selected range. `shown` has its current bounds as { from, to } in ms. */
    show(range, shown, { canBack }) {
      extent = shown;
      select.value = range.all ? "all" : (range.last ?? "own");
      customRange.hidden = select.value !== "own";
      live.hidden = !range.last;
      backward.disabled = !canBack;
      if (!customRange.contains(document.activeElement)) fillIn();
    },
  };
}
