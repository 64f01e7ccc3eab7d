// Lists the devices that have stopped sending, the longest silence first, and names those whose clock is ahead.

import { button, grid, make, pager, refill } from "../dom.js";
import { byName, countOf, formatTime, isoTimestamp, number, span } from "../formats.js";
import { futureStart } from "../present.js";
import { csv, fileName, save } from "../save.js";

const PAGE_ROWS = 100;
const NAMES_MAX = 5;
const [PAUSE_MS_MIN, PAUSE_MS_MAX, PAUSE_FACTOR] = [10_000, 60_000, 10];

/** Returns the pause between two searches for silent devices, given the duration of the last one. */
export const pauseAfter = (tookMs) => Math.min(PAUSE_MS_MAX, Math.max(PAUSE_MS_MIN, PAUSE_FACTOR * tookMs));

/** Returns the time until which a silence is measured. For "latest" without any data, it is -Infinity. */
export async function silenceEnd(source, until, signal) {
  if (until === "now") return Date.now();
  return Math.min(Date.now(), Math.max(...(await source.extent(signal, { to: futureStart() }))));
}

/** Returns a warning about the devices with readings dated in the future, or false if there are none. */
export async function futureWarning(source, signal) {
  const future = { from: futureStart() };
  if (!(await source.extent(signal, future)).length) return false;
  const { devices, isComplete } = await source.lastSeen(future, signal, { ofAnyField: true });
  const names = devices.flatMap(({ name, time }) => (time === null ? [] : [name])).sort(byName);
  const count = `${isComplete ? "" : "At least "}${countOf(names.length, "device has", "devices have")}`;
  const shown = names.slice(0, NAMES_MAX).join(", ") + (names.length > NAMES_MAX ? " and others" : "");
  const text = `${count} readings dated in the future, which do not count as the newest: ${shown}.`;
  return names.length > 0 && make("p", { class: "warn future" }, text);
}

/**
 * Shows the silent devices of a source. `open(part)` receives the selection of a device that the user clicks; it may
 * be null. The page is kept in the element, so it survives a refresh.
 */
export async function showSilent(parent, source, { silence, until }, open, signal) {
  const end = await silenceEnd(source, until, signal);
  const { devices, isComplete } = await source.lastSeen({ to: futureStart() }, signal);
  signal.throwIfAborted();
  const silent = devices.filter(({ time }) => time === null || time < end - silence);
  silent.sort((a, b) => (a.time ?? -Infinity) - (b.time ?? -Infinity) || byName(a.name, b.name));
  // In a fleet that is too large to list, the devices without any reading so far are only counted.
  const unlisted = isComplete ? Math.max(0, source.deviceCount - devices.length) : 0;
  const silentCount = silent.length + unlisted;
  const count = `${!isComplete && silent.length === devices.length ? "At least " : ""}${number(silentCount)}`;
  const total = countOf(Math.max(source.deviceCount, devices.length), "device");
  const missing = source.fieldNames.map((name) => `no ${name}`).join(" or ") || "nothing";
  const title = make(
    "h2",
    { class: silentCount ? "warn" : "good" },
    `${count} of ${total} sent ${missing} for ${span(silence / 1000)}`,
  );

  function saveCsv() {
    const times = silent.map(({ time }) => (time === null ? null : isoTimestamp(Math.floor(time), 1)));
    save(fileName("silent", "csv"), csv(["device", "last seen"], [silent.map(({ name }) => name), times]), "text/csv");
  }

  function showPage(page) {
    parent.dataset.page = page;
    const rows = silent
      .slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS)
      .map(({ name, time, selection }) => [
        open ? button(name, () => open(selection), { class: "link" }) : name,
        ...(time === null ? ["no data", "–"] : [formatTime(time), span((end - time) / 1000)]),
      ]);
    const pages = pager({ page, size: PAGE_ROWS, total: silent.length }, showPage);
    const tools = make(
      "div",
      { class: "tools" },
      title,
      until === "now" && make("span", { class: "live", title: "the list refreshes automatically" }, "live"),
      make("span", { class: "gap" }),
      pages,
      rows.length > 0 && button("CSV", saveCsv),
    );
    refill(parent, tools, rows.length > 0 && grid(["Device", "Last seen", "Silent for"], rows));
  }
  showPage(Math.max(0, Math.min(Number(parent.dataset.page), Math.ceil(silent.length / PAGE_ROWS) - 1)));
}
