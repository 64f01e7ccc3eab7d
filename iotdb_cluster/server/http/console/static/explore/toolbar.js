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

function saveCsv({ times, step, lines, bars }) {
  const names = ["time"];
  const columns = [times.map((time) => isoTimestamp(Math.round((time - step / 2) * 1000), 1000))];
  for (const { series, values, lows, highs } of lines) {
    const [label, hasBand] = [labelOf(series), step > 0 && series.isNumber && !bars];
    names.push(label, ...(hasBand ? [`lowest ${label}`, `highest ${label}`] : []));
    columns.push(values, ...(hasBand ? [lows, highs] : []));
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
  const customRange = make(
    "form",
    { class: "own", hidden: true, on: { submit: onCustomRange, change: onCustomRange } },
    times[0],
    "–",
    times[1],
  );
  const backward = button("Back", back, { symbol: "back", bare: true });
  const live = make("span", { class: "live", title: "new points appear automatically" }, "live");
  const resolution = make("span", { class: "soft resolution" });
  const sqlLink = make("a", { class: "button", title: "open the chart's query in the editor" }, "SQL");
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
    const from = boundOf(times[0], extent?.from, 0);
    const to = boundOf(times[1], extent?.to, -1);
    times[1].setCustomValidity(from < to ? "" : "the end must be after the start");
    if (from < to) chosen(clampRange({ from, to }));
    else if (from >= to) times[1].reportValidity();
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
      button("CSV", () => saveCsv(chart.picture), { title: "save the charted values as CSV" }),
      button("PNG", async () => save(fileName("chart", "png"), await chart.png()), {
        title: "save the chart as an image",
      }),
    ),
  );

  return {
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
