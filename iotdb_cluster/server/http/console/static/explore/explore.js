// The Explore view, for finding series and charting them.

import { button, empty, fill, make, note } from "../dom.js";
import { age, formatTime, isoTimestamp } from "../formats.js";
import { csv, fileName, save } from "../save.js";
import { table } from "../server.js";
import { repeat } from "../ticking.js";
import { Chart } from "./chart.js";
import { Legend, markOf } from "./legend.js";
import { extent, load, loadNew } from "./points.js";
import { HOUR, RECENT_RANGES, rangeOf, writeRange } from "./ranges.js";
import { makeSearch } from "./search.js";
import { cachedNewest, newestOf, resolve } from "./series.js";
import { makeToolbar } from "./toolbar.js";

const LIVE_MS_MIN = 2_000;
const LIVE_MS_MAX = 60_000;
const NEWEST_MS = 5_000;
const FULL_RELOAD_MS = 300_000; // interval between full reloads, because points may arrive late

const spanOf = (range) => RECENT_RANGES.find(([name]) => name === range.last)[2];

export function showExplore(view, params, updateUrl) {
  let picked = params.getAll("s");
  let range = rangeOf(params);
  let picture = null;
  let reloadedAt = 0;
  let newestAt = 0;
  let controller = new AbortController();
  let stopLive = () => {};
  let steps = 0; // range changes since this view was opened, which limit how far "back" goes

  const side = make("aside", { class: "side card", id: "series" });
  const tools = make("div", { class: "tools" });
  const message = make("div", { class: "message" });
  const plot = make("div", {
    class: "plot",
    tabIndex: 0,
    role: "img",
    "aria-label": "Chart. Arrows move in time, + and - zoom, Backspace goes back.",
    on: { keydown: onKeyDown },
  });
  const list = make("div", { class: "legend" });
  const stage = make("section", { class: "stage card" }, tools, message, plot, list);
  const opener = button("Series", () => view.classList.toggle("picking"), { symbol: "tree", class: "opener" });
  fill(view, opener, side, stage);

  const legend = new Legend(list, {
    toggle: (path) => (chart.toggle(path), legend.show(picture, chart.hidden)),
    drop: pick,
  });
  const chart = new Chart(plot, {
    zoomed: (from, to) => choose({ from: Math.floor(from), to: Math.ceil(to) }),
    pointed: (index) => legend.point(index),
  });
  const toolbar = makeToolbar(tools, { chosen: choose, back: () => history.back(), csv: saveCsv, png: savePng, share });
  const search = makeSearch(side, pick);

  function saveState(push) {
    const newParams = new URLSearchParams(picked.map((path) => ["s", path]));
    writeRange(newParams, range);
    updateUrl(newParams, push);
  }

  function pick(path) {
    const drawn = picked.length && picture ? picture.lines.map((line) => line.series.path) : [];
    if (picked.includes(path)) picked = picked.filter((other) => other !== path);
    else if (drawn.includes(path))
      picked = drawn.filter((other) => other !== path); // expand the pattern, without this series
    else picked = [...picked, path];
    saveState(false);
    draw();
  }

  function choose(next) {
    range = next;
    steps += 1;
    saveState(true);
    draw();
  }

  /** Resolves the selected range to { from, to } in ms. */
  async function bounds(series, signal) {
    if (range.last) return { from: Date.now() - spanOf(range), to: Date.now() };
    return range.all ? extent(series, signal) : range;
  }

  async function draw() {
    stopLive();
    controller.abort();
    controller = new AbortController();
    const { signal } = controller;
    stage.classList.toggle("blank", !picked.length);
    if (!picked.length) {
      search.mark(new Map());
      const hint = "Choose one or more on the left, or type a pattern such as root.**.temperature and press Enter.";
      const devices = make("div", { class: "devices" });
      fill(message, empty("Pick a series", make("p", { class: "soft" }, hint), devices));
      offerDevices(devices);
      return;
    }
    stage.classList.add("busy");
    try {
      const { series, missing, more } = await resolve(picked, signal);
      if (!series.length) throw new Error(`series not found or not readable: ${missing.join(", ")}`);
      range ??= await firstRange(series, signal);
      const timeBounds = await bounds(series, signal);
      if (timeBounds === null) throw new Error("there are no points yet");
      show(await load(series, timeBounds, plot.clientWidth, signal));
      reloadedAt = Date.now();
      fill(
        message,
        more &&
          make(
            "p",
            { class: "soft" },
            `Only the first ${series.length} series are shown: remove some, or use a narrower pattern.`,
          ),
      );
      if (!picture.times.length) await suggestLatest(series, signal);
      if (range.last) stopLive = repeat(refreshLive, pause);
    } catch (error) {
      if (error.name !== "AbortError")
        fill(message, make("p", { class: "wrong" }, error.message), button("Try again", draw));
    }
    if (!signal.aborted) stage.classList.remove("busy");
  }

  /** Suggests a few devices on the empty view. Choosing one charts all its series. */
  async function offerDevices(container) {
    const devices = await table("SHOW DEVICES root.** LIMIT 5").catch(() => []);
    const deviceButton = ({ Device: device }) => button(device.replace(/^root\./, ""), () => pick(`${device}.*`));
    if (devices.length)
      fill(container, make("span", { class: "soft" }, "Or a whole device:"), devices.map(deviceButton));
  }

  function show(next) {
    picture = next;
    chart.show(picture);
    legend.show(picture, chart.hidden);
    toolbar.show(range, picture, { canBack: steps > 0 });
    refreshNewest();
    search.mark(new Map(picture.lines.map((line, index) => [line.series.path, markOf(line, index)])));
  }

  async function refreshNewest() {
    const isCached = picture.lines.every((line) => cachedNewest(line.series.path));
    if (isCached && Date.now() - newestAt < NEWEST_MS) return legend.point(null);
    newestAt = Date.now();
    await newestOf(picture.lines.map((line) => line.series.path)).catch(() => {}); // keep the cached points
    legend.point(null);
  }

  /** Chooses the initial range: up to the last hour if that has points, or else all time. */
  async function firstRange(series, signal) {
    const dataRange = await extent(series, signal);
    const now = Date.now();
    if (!dataRange || dataRange.to < now - HOUR || dataRange.to > now + HOUR) return { all: true };
    const [name] = RECENT_RANGES.find(([, , span]) => span >= Math.min(HOUR, now - dataRange.from));
    return { last: name };
  }

  /** Shows where the series do have points when the selected range is empty. */
  async function suggestLatest(series, signal) {
    const points = [
      ...(
        await newestOf(
          series.map((item) => item.path),
          signal,
        )
      ).values(),
    ];
    if (!points.length) return;
    const newest = Math.max(...points.map((item) => item.time));
    const around = Math.max(60_000, (picture.to - picture.from) / 2);
    fill(
      message,
      make("p", {}, `No points in this range. The latest is at ${formatTime(newest)}, ${age(newest)}.`),
      button("Go to latest", () => choose({ from: Math.floor(newest - around), to: Math.ceil(newest + around / 10) })),
    );
  }

  const pause = () => Math.min(LIVE_MS_MAX, Math.max(LIVE_MS_MIN, picture.step || spanOf(range) / plot.clientWidth));

  async function refreshLive(signal) {
    if (
      !picture.times.length ||
      Date.now() - reloadedAt > FULL_RELOAD_MS ||
      (picture.raw && picture.times.length > 4 * plot.clientWidth)
    ) {
      if (Date.now() - reloadedAt > LIVE_MS_MIN) await reload(signal);
      return;
    }
    if (Date.now() - picture.to < LIVE_MS_MIN / 2) return;
    await tryRefresh(async () => {
      const next = await loadNew(picture, await bounds(), signal);
      if (!signal.aborted) show(next);
    });
  }

  const reload = (signal) =>
    tryRefresh(async () => {
      const next = await load(
        picture.lines.map((line) => line.series),
        await bounds(),
        plot.clientWidth,
        signal,
      );
      if (signal.aborted) return;
      reloadedAt = Date.now();
      if (next.times.length && !picture.times.length) fill(message);
      show(next);
    });

  /** Runs a refresh. If the node is briefly unreachable, it keeps the chart and shows a notice. */
  async function tryRefresh(work) {
    try {
      await work();
      if (message.dataset.away) fill(message);
      delete message.dataset.away;
    } catch (error) {
      if (error.name === "AbortError") return;
      message.dataset.away = "yes";
      fill(message, make("p", { class: "wrong" }, `${error.message}: the chart will resume automatically`));
    }
  }

  function onKeyDown(event) {
    if (!picture || event.target !== plot) return;
    const { from, to } = picture;
    const part = (to - from) / 4;
    const moved = {
      ArrowLeft: [-part, -part],
      ArrowRight: [part, part],
      "+": [part, -part],
      "=": [part, -part],
      "-": [-2 * part, 2 * part],
    }[event.key];
    if (moved) choose({ from: Math.floor(from + moved[0]), to: Math.ceil(to + moved[1]) });
    else if (event.key === "Backspace" && steps > 0) history.back();
    else return;
    event.preventDefault();
  }

  function saveCsv() {
    if (!picture) return;
    const names = ["time"];
    const columns = [picture.times.map((time) => isoTimestamp(Math.round((time - picture.step / 2) * 1000), 1000))];
    for (const { series, values, lows, highs } of picture.lines) {
      names.push(series.path, ...(lows ? [`lowest ${series.path}`, `highest ${series.path}`] : []));
      columns.push(values, ...(lows ? [lows, highs] : []));
    }
    save(fileName("chart", "csv"), csv(names, columns), "text/csv");
  }

  async function savePng() {
    if (picture) save(fileName("chart", "png"), await chart.png());
  }

  async function share() {
    try {
      await navigator.clipboard.writeText(location.href);
      note("Link copied.");
    } catch {
      note("The browser denied clipboard access. Copy the link from the address bar.", true);
    }
  }

  draw();
  return {
    follow(newParams) {
      const next = rangeOf(newParams);
      if (steps > 0) steps -= 1;
      picked = newParams.getAll("s");
      range = next;
      draw();
    },
    leave() {
      stopLive();
      controller.abort();
      search.end();
      chart.close();
    },
  };
}
