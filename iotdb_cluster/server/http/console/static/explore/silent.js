// Lists the devices that have stopped sending, the longest silence first.

import { button, grid, make, pager, refill } from "../dom.js";
import { byName, countOf, formatTime, isoTimestamp, number, span } from "../formats.js";
import { csv, fileName, save } from "../save.js";
import { mainExtent } from "./ranges.js";

const PAGE_ROWS = 100;

/** Shows the silent devices of a source. `open(part)` receives the selection of a device that the user clicks. */
export async function showSilent(parent, source, { silence, until }, open, signal) {
  const { devices, isComplete } = await source.lastSeen(signal);
  const end = until === "now" ? Date.now() : (await mainExtent(source, signal))?.last;
  signal.throwIfAborted();
  const silent = devices.filter(({ time }) => time === null || time < end - silence);
  silent.sort((a, b) => (a.time ?? -Infinity) - (b.time ?? -Infinity) || byName(a.name, b.name));
  const count = `${!isComplete && silent.length === devices.length ? "At least " : ""}${number(silent.length)}`;
  const total = countOf(Math.max(source.deviceCount, devices.length), "device");
  const title = make(
    "h2",
    { class: silent.length ? "warn" : "good" },
    `${count} of ${total} sent nothing for ${span(silence / 1000)}`,
  );

  function saveCsv() {
    const times = silent.map(({ time }) => (time === null ? null : isoTimestamp(Math.floor(time), 1)));
    save(fileName("silent", "csv"), csv(["device", "last seen"], [silent.map(({ name }) => name), times]), "text/csv");
  }

  function showPage(page) {
    const rows = silent
      .slice(page * PAGE_ROWS, (page + 1) * PAGE_ROWS)
      .map(({ name, time, selection }) => [
        button(name, () => open(selection), { class: "link" }),
        ...(time === null ? ["no data", "–"] : [formatTime(time), span((end - time) / 1000)]),
      ]);
    const pages = pager({ page, size: PAGE_ROWS, total: silent.length }, showPage);
    const tools = make(
      "div",
      { class: "tools" },
      title,
      make("span", { class: "gap" }),
      pages,
      rows.length > 0 && button("CSV", saveCsv),
    );
    refill(parent, tools, rows.length > 0 && grid(["Device", "Last seen", "Silent for"], rows));
  }
  showPage(0);
}
