// The controls above the chart that show what is selected, and choose how devices are combined.

import { button, dropDown, icon, make, pager, refill } from "../dom.js";
import { countOf, span, tagText } from "../formats.js";
import { PERIODS } from "./increases.js";
import { LINES_PER_PAGE } from "./points.js";
import { DRAWINGS, MODES, RANKINGS, SILENCES, TOP_COUNTS } from "./selection.js";

const isOffered = (mode, source) => mode !== "increase" || Boolean(source.increases);
const isAvailable = (mode, source) =>
  isOffered(mode, source) && (source.averaged.length > 0 || mode === "devices" || mode === "silent");

/** Returns the selected mode, or else the one that suits the number of devices. */
export function modeOf(selection, source) {
  const mode = selection.mode ?? (source.deviceCount > LINES_PER_PAGE ? "mean" : "devices");
  return isAvailable(mode, source) ? mode : "devices";
}

const chip = (text, remove, kind = "") =>
  make(
    "button",
    {
      type: "button",
      class: `chip ${kind}`,
      "aria-label": `Remove ${text}`,
      title: `Remove ${text}`,
      on: { click: remove },
    },
    make("span", {}, text),
    icon("close"),
  );

function subjects({ paths, table, fields, filters }, remove) {
  if (!table) return paths.map((path) => chip(path, () => remove("paths", path)));
  return [
    make("h2", {}, make("span", { class: "soft" }, `${table.database} / `), table.name),
    ...fields.map((field) => chip(field, () => remove("fields", field))),
    ...filters.map((filter) => chip(`${filter[0]} = ${tagText(filter[1])}`, () => remove("filters", filter), "filter")),
  ];
}

function modeOptions(mode, selection, source, change) {
  const choice = (label, name, choices) =>
    dropDown(label, choices, selection[name], (value) => change({ mode, [name]: value }));
  const groups = [[null, "of all devices"], ...source.labels.map((label) => [label, `by ${label}`])];
  const grouping = source.labels.length > 0 && choice("Group by", "by", groups);
  const drawing = choice("Drawing", "drawing", Object.entries(DRAWINGS));
  if (mode === "mean") return [grouping];
  if (mode === "increase") {
    const periods = Object.keys(PERIODS).map((period) => [period, `per ${period}`]);
    return [choice("Period", "period", periods), grouping];
  }
  if (mode === "top")
    return [
      choice(
        "Number of devices",
        "count",
        TOP_COUNTS.map((count) => [count, `${count} devices`]),
      ),
      choice(
        "Ranking",
        "ranking",
        Object.entries(RANKINGS).map(([name, { text }]) => [name, `with the ${text}`]),
      ),
      source.averaged.length > 1 && make("span", { class: "soft" }, `of ${source.averaged[0].name}`),
      drawing,
    ];
  if (mode === "silent")
    return [
      choice(
        "Silent for",
        "silence",
        SILENCES.map((ms) => [ms, `for ${span(ms / 1000)}`]),
      ),
      choice("Silent until", "until", [
        ["now", "until now"],
        ["latest", "until the latest data"],
      ]),
    ];
  return [drawing];
}

/**
 * Shows the controls, and the element `reporting` beside the number of devices. `source` is null until it has opened.
 * `actions` are further buttons. `change` and `remove` update the selection.
 */
export function showBuilder(parent, { selection, source, paging, reporting, actions }, change, remove) {
  const total = source && `${source.hasMoreDevices ? "at least " : ""}${countOf(source.deviceCount, "device")}`;
  const heading = make(
    "div",
    { class: "tools subject" },
    subjects(selection, remove),
    make("span", { class: "gap" }),
    make("span", { class: "soft total" }, total),
    reporting,
  );
  if (!source) return refill(parent, heading);
  const current = modeOf(selection, source);
  const suitsFleets = (mode) => (mode === "mean" || mode === "top") && mode !== current;
  const offered = MODES.filter(([mode]) => isOffered(mode, source) && (source.deviceCount > 1 || !suitsFleets(mode)));
  const modes = offered.map(([mode, text]) =>
    button(text, () => change({ mode }), {
      "aria-pressed": String(mode === current),
      disabled: !isAvailable(mode, source),
      title: isAvailable(mode, source) ? null : "Needs a numeric or boolean field",
    }),
  );
  const tabs = make("span", { class: "tabs", role: "group", "aria-label": "Chart type" }, modes);
  refill(
    parent,
    heading,
    make(
      "div",
      { class: "tools" },
      tabs,
      modeOptions(current, selection, source, change),
      paging && pager(paging, (page) => change({ page })),
      make("span", { class: "uses" }, actions),
    ),
  );
}
