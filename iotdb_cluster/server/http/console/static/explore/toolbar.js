// The toolbar above the chart, for choosing the time range, exporting and sharing.

import { currentLocation, go, linkTo } from "../address.js";
import { zoomedOut } from "../chart/navigation.js";
import { clampRange, labelOf } from "../chart/picture.js";
import { button, fill, make, note } from "../dom.js";
import { isoTimestamp, span } from "../formats.js";
import { csv, fileName, save } from "../save.js";
import { parseLocal, wallClock } from "../zone.js";
import { RECENT_RANGES } from "./ranges.js";

const local = (ms) => wallClock(ms).toISOString().slice(0, -5);

/** Reads a bound of the range. If it still shows `current`, it stays on its side of a clock change. */
function boundOf(input, current, occurrence) {
  const isUnchanged = current !== undefined && parseLocal(input.value) === parseLocal(local(current));
  return isUnchanged ? Math.floor(current / 1000) * 1000 : parseLocal(input.value, occurrence);
}

/** Returns what a line's values are, unless they are the stored ones. */
function summaryOf({ step, bars, hasMerged }, series) {
  if (bars) return "increase of ";
  if (!series.isNumber) return step > 0 ? "last " : "";
  return step > 0 || hasMerged ? "mean " : "";
}

function saveCsv(picture) {
  const { times, step, lines, bars } = picture;
  const names = ["time"];
  const columns = [times.map((time) => isoTimestamp(Math.round((time - step / 2) * 1000), 1000))];
  for (const { series, values, lows, highs, integers } of lines) {
    const [label, hasBand] = [labelOf(series), step > 0 && series.isNumber && !bars];
    names.push(summaryOf(picture, series) + label, ...(hasBand ? [`lowest ${label}`, `highest ${label}`] : []));
    const exact = values.map((value, index) => integers?.[index] ?? value);
    columns.push(exact, ...(hasBand ? [lows, highs] : []));
  }
  save(fileName("chart", "csv"), csv(names, columns), "text/csv");
}

async function share() {
  go("explore", currentLocation().params, false); // adds the zone if the page was opened without one
  try {
    await navigator.clipboard.writeText(location.href);
    note("Link copied.");
  } catch {
    note("The browser denied clipboard access. Copy the link from the address bar.", true);
  }
}

/** Creates the toolbar of a chart, with the callbacks `chosen(range)` and `back()`. */
export function makeToolbar(parent, chart, { chosen, back }) {
  const select = make(
    "select",
    { "aria-label": "Time range", on: { change: onSelect } },
    ...RECENT_RANGES.map(([name, text]) => make("option", { value: name }, `last ${text}`)),
    make("option", { value: "all" }, "all data"),
    make("option", { value: "own" }, "custom"),
  );
  const times = ["from", "to"].map((name) =>
    make("input", { type: "datetime-local", step: 1, name, "aria-label": name, required: true }),
  );
  const problem = make("span", { class: "wrong", role: "alert" });
  const customRange = make(
    "form",
    { class: "own", hidden: true, on: { submit: onCustomRange, change: onCustomRange, focusout: showProblem } },
    times[0],
    "–",
    times[1],
    problem,
  );
  const backward = button("Back", back, { symbol: "back", bare: true });
  const live = make("span", { class: "live", title: "new points appear automatically" }, "live");
  const resolution = make("span", { class: "soft resolution" });
  const sqlLink = make("a", { class: "button", title: "open the chart's query in the editor" }, "SQL");
  const saving = [
    button("CSV", () => saveCsv(chart.picture), { title: "save the charted values as CSV" }),
    button("PNG", async () => save(fileName("chart", "png"), await chart.png()), {
      title: "save the chart as an image",
    }),
  ];
  let extent = null;

  function onSelect() {
    customRange.hidden = select.value !== "own";
    if (select.value === "all") chosen({ all: true });
    else if (select.value !== "own") chosen({ last: select.value });
    else fillIn();
  }

  function fillIn() {
    fill(problem);
    if (extent) [times[0].value, times[1].value] = [local(extent.from), local(extent.to)];
  }

  /** Returns the range in the fields, or null. While a year is being typed, it has fewer than four digits. */
  function typedRange() {
    if (times.some(({ value }) => !value || value.startsWith("0"))) return null;
    const [from, to] = [boundOf(times[0], extent?.from, 0), boundOf(times[1], extent?.to, -1)];
    return from < to ? clampRange({ from, to }) : null;
  }

  function onCustomRange(event) {
    event.preventDefault();
    fill(problem);
    const range = typedRange();
    if (range) chosen(range);
  }

  function showProblem({ relatedTarget }) {
    const isInvalid = !customRange.contains(relatedTarget) && !typedRange();
    fill(problem, isInvalid && "Enter two whole dates, with the end after the start.");
  }

  fill(
    parent,
    backward,
    button("Zoom out", () => extent && chosen(zoomedOut(chart.picture)), { symbol: "zoomOut", bare: true }),
    select,
    customRange,
    live,
    resolution,
    make(
      "span",
      { class: "exports" },
      button("Copy link", share, { symbol: "link", bare: true }),
      sqlLink,
      saving,
    ),
  );

  return {
    /** The chart keeps its previous picture until the chosen one has loaded, and that must not be saved instead. */
    allowSaving(isLoaded) {
      for (const control of saving) control.disabled = !isLoaded;
    },
    showRange(range, canBack) {
      select.value = range.all ? "all" : (range.last ?? "own");
      customRange.hidden = select.value !== "own";
      live.hidden = !range.last;
      backward.disabled = !canBack;
    },
    showPicture(picture, database) {
      extent = picture;
      const windows = picture.step ? `${span(picture.step / 1000)} windows` : "every point";
      resolution.textContent = picture.bars ? "" : windows;
      sqlLink.href = linkTo("query", { sql: picture.sql, database });
      if (!customRange.contains(document.activeElement)) fillIn();
    },
  };
}
