// The dialog that adds the chart of Explore to a screen.

import { linkTo } from "../address.js";
import { labeled, openForm, textInput } from "../dialog.js";
import { dropDown, make, note } from "../dom.js";
import { RECENT_RANGES, writeRange } from "../explore/ranges.js";
import { paramsOf } from "../explore/selection.js";
import { isAdministrator, user } from "../server.js";
import { changeCharts, createScreen, listScreens } from "./saved.js";

const DEFAULT_RANGE = "1d";

/** Returns the recent range that is closest to one of Explore. A screen with a fixed range would never change. */
function recentRangeFor(range, picture) {
  if (range?.last || !picture) return range?.last ?? DEFAULT_RANGE;
  const distance = ([, , span]) => Math.abs(Math.log(span / (picture.to - picture.from)));
  return RECENT_RANGES.toSorted((a, b) => distance(a) - distance(b))[0][0];
}

/** Asks for the screen that gets a selection. `picture` is what Explore shows for `range`, or null. */
export async function openAddChart(selection, range, picture) {
  const screens = await listScreens();
  const name = textInput({ required: true, maxLength: 64, placeholder: "Control room" });
  const owner = textInput({ required: true, value: user() });
  const inputs = make("div", { class: "inputs" }, labeled("Name", name), isAdministrator() && labeled("Owner", owner));
  let [target, last] = [screens.find((screen) => screen.owner === user()) ?? null, recentRangeFor(range, picture)];
  function choose(screen) {
    target = screen;
    inputs.hidden = name.disabled = owner.disabled = screen !== null;
  }
  choose(target);
  const titleOf = (screen) => (screen.owner === user() ? screen.name : `${screen.name} (${screen.owner})`);
  const choices = [...screens.map((screen) => [screen, titleOf(screen)]), [null, "a new screen"]];
  const ranges = RECENT_RANGES.map(([value, text]) => [value, `last ${text}`]);
  const rangeChoice = dropDown("Range", ranges, last, (value) => (last = value));
  const content = [
    make(
      "div",
      { class: "inputs" },
      screens.length > 0 && labeled("Screen", dropDown("Screen", choices, target, choose)),
      selection.mode !== "silent" && labeled("Range", rangeChoice),
    ),
    inputs,
    make("p", { class: "soft" }, "Whoever has the screen's link can read this chart's devices, fields and range."),
  ];
  openForm("Add to screen", "Add chart", content, async () => {
    const params = paramsOf(selection);
    writeRange(params, { last });
    const [chart, screen] = [String(params), target ?? { name: name.value.trim(), owner: owner.value.trim() }];
    if (target) await changeCharts(target, (charts) => [...new Set([...charts, chart])]);
    else await createScreen(screen, [chart]);
    const href = linkTo("screens", { name: screen.name, owner: screen.owner });
    note(["The chart was added to ", make("a", { href }, screen.name), "."]);
  });
}
