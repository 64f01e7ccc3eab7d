// The Explore view, which charts fields and series without SQL.

import { linkTo } from "../address.js";
import { openAlertForm } from "../alerts/alert_form.js";
import { Chart } from "../chart/chart.js";
import { markOf } from "../chart/colors.js";
import { TIME_MAX, TIME_MIN, labelOf, rangeAround } from "../chart/picture.js";
import { button, fill, make, note } from "../dom.js";
import { age, formatTime } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { Sidebar } from "../schema/sidebar.js";
import { databaseRowId, tableRowId } from "../schema/table_nodes.js";
import { isReference } from "../schema/tables.js";
import { openAddChart } from "../screens/add_chart.js";
import { NodeUnreachable, withTimeout } from "../server.js";
import { repeat } from "../ticking.js";
import { modeOf, showBuilder } from "./builder.js";
import { boundsOf, loadPicture, loadPresent, planOf, sourceOf } from "./loading.js";
import { loadNew, loadOutline } from "./points.js";
import { firstRange, mainExtent, rangeOf, recentBounds, writeRange } from "./ranges.js";
import { Reporting } from "./reporting.js";
import { NOTHING, paramsOf, selectionOf, toggled } from "./selection.js";
import { futureWarning, pauseAfter, showSilent } from "./silent.js";
import { makeToolbar } from "./toolbar.js";
import { welcome } from "./welcome.js";

const [LIVE_MS_MIN, LIVE_MS_MAX] = [2_000, 60_000];
// A live chart is reloaded for late points and new devices, after a pause of RELOAD_FACTOR times the last load.
const [RELOAD_MS_MIN, RELOAD_MS_MAX, RELOAD_FACTOR] = [15_000, 300_000, 100];
const NEWEST_MS = 30_000; // between refreshes of a chart that is not live
const RETRY_MS = 15_000;
const PICTURES_MAX = 20;

const subjectOf = ({ paths, table, fields, filters }) => JSON.stringify([paths, table, fields, filters]);
const countedBy = (selection) =>
  JSON.stringify([subjectOf(selection), selection.silence, selection.until, selection.mode === "silent"]);
const notice = (text) => make("p", { class: "soft" }, text);
const showRows = ({ database, name }, others) =>
  location.assign(linkTo("query", { database, preview: name, ...others }));

export function showExplore(view, params, updateUrl) {
  const explorer = new Explorer(view, params, updateUrl);
  return { follow: (newParams) => explorer.follow(newParams), leave: () => explorer.close() };
}

class Explorer {
  source = null;
  picture = null; // of the current selection, possibly for another range
  pictures = new Map(); // URL parameters -> picture, shown while a view that the user returns to is loading
  reporting = new Reporting(() => this.change({ mode: "silent" }));
  hasOutliers = false; // whether the initial range leaves out implausible times
  chosenRange = null; // by the user, so it also applies to the next table
  steps = 0; // history entries since this view was opened, which limit how far "Back" goes

  constructor(view, params, updateUrl) {
    Object.assign(this, { updateUrl, selection: selectionOf(params), range: rangeOf(params) });
    for (const name of ["builder", "message", "silent"]) this[name] = make("div", { class: name });
    const back = () => this.steps > 0 && history.back();
    const chosen = (range) => this.navigate(this.selection, (this.chosenRange = range));
    this.chart = new Chart({ zoomed: chosen, actionOf: (series) => this.actionOf(series) });
    this.chart.parent.addEventListener("keydown", ({ key }) => key === "Backspace" && back());
    const [side, tools] = [make("aside", { class: "side card" }), make("div", { class: "tools range" })];
    this.toolbar = makeToolbar(tools, this.chart, { chosen, back });
    this.stage = make(
      "section",
      { class: "stage card", data: { shows: "message" } },
      this.builder,
      tools,
      this.message,
      this.chart.elements,
      this.silent,
    );
    const opener = button("Browse", () => view.classList.toggle("picking"), { symbol: "tree", class: "opener" });
    fill(view, opener, side, this.stage);
    this.sidebar = new Sidebar(side, {
      onSeries: (path) => this.togglePath(path),
      onField: (table, field) => (isReference(table) ? showRows(table) : this.toggleInTable(table, "fields", field)),
      onValue: (table, ...filter) =>
        isReference(table)
          ? showRows(table, { where: JSON.stringify(filter) })
          : this.toggleInTable(table, "filters", filter),
      onPreview: (table) => showRows(table),
      isOpen: (id) => this.contains(id),
    });
    this.draw();
  }

  close() {
    this.stop();
    this.sidebar.close();
    this.chart.close();
  }

  stop() {
    this.stopPolling?.();
    this.stopCounting?.();
    this.controller?.abort();
  }

  /** Returns whether a branch of the sidebar leads to something that is selected. */
  contains(id) {
    const { paths, table, filters } = this.selection;
    if (!table) return paths.some((path) => path.startsWith(`${id}.`));
    return [
      databaseRowId(table.database),
      tableRowId(table),
      ...filters.map(([column]) => tableRowId(table, column)),
    ].includes(id);
  }

  togglePath(path) {
    const { paths, table } = this.selection;
    if (table) return this.navigate({ ...NOTHING, paths: [path] }, this.chosenRange);
    // Removing one series of a pattern replaces the pattern with the other charted series.
    const drawn = this.picture?.lines.map(({ series }) => series.id) ?? [];
    this.change({ paths: toggled(!paths.includes(path) && drawn.includes(path) ? drawn : paths, path) });
  }

  toggleInTable(table, list, item) {
    const current = this.selection.table;
    if (!current || tableRowId(current) !== tableRowId(table))
      return this.navigate({ ...NOTHING, table, [list]: [item] }, this.chosenRange);
    const items = toggled(this.selection[list], item);
    this.change(list === "fields" && !items.length ? NOTHING : { [list]: items });
  }

  /** Removes an item from the current selection, which may be newer than the controls while its source opens. */
  remove(list, item) {
    const items = toggled(this.selection[list], item);
    if (items.length < this.selection[list].length)
      this.change(list === "fields" && !items.length ? NOTHING : { [list]: items });
  }

  /** Returns the legend's button for a series. */
  actionOf(series) {
    if (!series.filters)
      return (
        !this.picture.plan.isMean && {
          label: `Remove ${series.id}`,
          symbol: "close",
          run: () => this.togglePath(series.id),
        }
      );
    const others = this.selection.filters.filter(([column]) => !series.filters.some(([key]) => key === column));
    const run = () => this.change({ filters: [...others, ...series.filters], mode: null, by: null });
    return (
      series.filters.length > 0 &&
      this.source?.deviceCount > 1 && { label: `Show only ${labelOf(series)}`, symbol: "filter", run }
    );
  }

  change(part, range = this.range ?? this.chosenRange) {
    const selection = { ...this.selection, page: 0, ...part };
    if (selection.table || selection.paths.length) this.navigate(selection, range);
    else this.navigate(NOTHING, null);
  }

  navigate(selection, range) {
    const before = location.hash;
    this.select(selection, range);
    this.updateUrl(this.params(), true);
    if (location.hash !== before) this.steps += 1;
    this.draw();
  }

  follow(params) {
    this.steps = Math.max(0, this.steps - 1);
    this.select(selectionOf(params), rangeOf(params));
    if (!this.source) this.sidebar.reload(); // opens the branches of the new selection
    this.draw();
  }

  select(selection, range) {
    if (String(paramsOf(selection)) !== String(paramsOf(this.selection))) this.picture = null;
    if (countedBy(selection) !== countedBy(this.selection)) this.reporting.clear();
    if (subjectOf(selection) !== subjectOf(this.selection)) this.source = null;
    Object.assign(this, { selection, range, hasOutliers: false });
  }

  params() {
    const params = paramsOf(this.selection);
    writeRange(params, this.range);
    return params;
  }

  async draw() {
    this.stop();
    this.controller = new AbortController();
    const { signal } = this.controller;
    this.stage.classList.add("busy");
    this.stage.classList.remove("failed");
    this.toolbar.allowSaving(false);
    this.markSidebar();
    try {
      const hasSelection = this.selection.table || this.selection.paths.length;
      await withTimeout((timed) => (hasSelection ? this.drawSelection(timed) : this.drawWelcome(timed)), signal);
    } catch (error) {
      if (signal.aborted) return;
      if (!this.picture) this.stage.dataset.shows = this.source ? "range" : "message";
      this.reporting.clear();
      this.showControls();
      this.openedAt = 0;
      fill(
        this.message,
        make("p", { class: "wrong", role: "alert" }, error.message),
        button("Try again", () => this.draw()),
      );
      this.stage.classList.add("failed");
      if (error instanceof NodeUnreachable || this.range?.last || this.selection.mode === "silent")
        this.stopPolling = repeat(
          () => this.draw(),
          () => RETRY_MS,
          RETRY_MS,
        );
    }
    if (!signal.aborted) this.stage.classList.remove("busy");
  }

  async drawWelcome(signal) {
    const suggest = async () => {
      const choose = (part) => (this.change(part), this.sidebar.reload());
      const page = await welcome(choose, signal);
      signal.throwIfAborted();
      return page;
    };
    this.updateUrl(this.params(), false);
    const { isEmpty, content } = await suggest();
    this.stage.dataset.shows = "welcome";
    fill(this.message, content);
    const awaitData = async () => {
      if ((await suggest()).isEmpty) return;
      this.sidebar.reload();
      this.draw();
    };
    if (isEmpty) this.poll(awaitData, () => 2 * LIVE_MS_MIN);
  }

  async drawSelection(signal) {
    if (!this.source) await this.openSource(signal);
    this.updateUrl(this.params(), false);
    this.showControls();
    fill(this.message);
    if (modeOf(this.selection, this.source) === "silent") {
      this.silent.dataset.page = 0;
      await this.reloadSilent(signal);
      return this.poll(
        (pollSignal) => this.reloadSilent(pollSignal),
        () => this.silentPause,
      );
    }
    if (!this.range) {
      const extent = await mainExtent(this.source, signal);
      signal.throwIfAborted();
      this.range = firstRange(extent);
      this.hasOutliers = extent?.hasOutliers;
    }
    this.toolbar.showRange(this.range, this.steps > 0);
    const earlier = this.pictures.get(String(this.params()));
    if (earlier) this.show(earlier);
    await this.reload(signal, !earlier);
    this.stopCounting = this.reporting.follow(() => this.source, this.selection);
    this.poll(
      (pollSignal) => this.refresh(pollSignal),
      () => (this.range.last ? this.livePause() : NEWEST_MS),
    );
  }

  async reloadSilent(signal) {
    const startedAt = Date.now();
    if (startedAt - this.openedAt > RELOAD_MS_MIN) await this.openSource(signal);
    const open = (part) => this.change({ ...part, mode: null }, null);
    await showSilent(this.silent, this.source, this.selection, open, signal);
    signal.throwIfAborted();
    this.stage.dataset.shows = "silent";
    this.showControls();
    fill(this.message, this.futureWarning);
    this.silentPause = pauseAfter(Date.now() - startedAt);
  }

  async openSource(signal) {
    const source = await sourceOf(this.selection, signal);
    const warning = await futureWarning(source, signal);
    signal.throwIfAborted();
    Object.assign(this, { source, futureWarning: warning, openedAt: Date.now() });
    if (source.fields) this.selection = { ...this.selection, fields: source.fields.map(({ name }) => name) };
  }

  /** Loads and shows the whole picture. `mayOutline` allows a coarse one to appear first. */
  async reload(signal, mayOutline) {
    const startedAt = Date.now();
    if (startedAt - this.openedAt > RELOAD_MS_MIN) await this.openSource(signal);
    const { source, selection, range } = this;
    const { extent, bounds } = await boundsOf(source, range, signal);
    const plan = await planOf(source, selection, bounds, signal);
    const isCovered = this.picture && this.picture.from <= bounds.from && bounds.to <= this.picture.to;
    const needsOutline = mayOutline && !isCovered && plan.isMean && !plan.period;
    const outline = needsOutline && (await loadOutline(source, plan, bounds, signal));
    signal.throwIfAborted();
    if (outline) this.show(outline);
    const picture = await loadPicture(source, selection, plan, bounds, this.stage.clientWidth, signal);
    const isEmpty = !picture.times.length && !picture.lines.some(({ earlier }) => earlier);
    const hint = isEmpty && !picture.hasNonFinite && (await this.suggestLatest(bounds, signal));
    signal.throwIfAborted();
    this.show(picture);
    this.toolbar.allowSaving(true);
    this.showControls();
    fill(
      this.message,
      hint,
      this.futureWarning,
      this.hasOutliers && notice('Some points are dated far in the past or future. Choose "all data" to see them.'),
      picture.hasNonFinite && notice("Values and means that are NaN or infinite are not drawn."),
      extent.some((time) => time < TIME_MIN || time > TIME_MAX) &&
        notice("Points outside the years 1000 to 9999 are not drawn. Check the unit of the sender's timestamps."),
    );
    this.pictures.set(String(this.params()), this.picture);
    if (this.pictures.size > PICTURES_MAX) this.pictures.delete(this.pictures.keys().next().value);
    this.loadedAt = startedAt;
    this.reloadAt =
      Date.now() + Math.min(RELOAD_MS_MAX, Math.max(RELOAD_MS_MIN, RELOAD_FACTOR * (Date.now() - startedAt)));
  }

  /** Returns a message that says where there are points, for a range that has none. */
  async suggestLatest({ from, to }, signal) {
    if (!this.source.deviceCount && this.selection.filters.length) return notice("No device matches all filters.");
    const latest = (await mainExtent(this.source, signal))?.last;
    if (latest === undefined) return notice("There are no points yet.");
    if (latest > TIME_MAX || (from <= latest && latest < to))
      return notice("The charted series have no values in this range.");
    return [
      make("p", {}, `No points in this range. The latest is at ${formatTime(latest)}, ${age(latest)}.`),
      button("Go to latest", () => this.navigate(this.selection, rangeAround(latest - (to - from), latest))),
    ];
  }

  livePause() {
    const { step, from, to } = this.picture;
    return Math.min(LIVE_MS_MAX, Math.max(LIVE_MS_MIN, step || (to - from) / this.stage.clientWidth));
  }

  async refresh(signal) {
    const { picture, range } = this;
    const mayGrow = range.last || range.all || range.to > this.loadedAt;
    const cannotExtend = range.last && (picture.bars || !picture.times.length);
    if (cannotExtend || (mayGrow && Date.now() > this.reloadAt)) return this.reload(signal, false);
    const bounds = range.last ? recentBounds(range.last) : picture;
    const [next, present] = await Promise.all([
      range.last ? loadNew(this.source, picture, bounds, signal) : picture,
      loadPresent(this.source, picture.plan, bounds, signal),
    ]);
    const isZooming = this.chart.picture.to !== picture.to;
    if (!signal.aborted && !isZooming) this.show({ ...next, ...present });
  }

  poll(refresh, pause) {
    this.stopPolling = keepCurrent(refresh, pause, { isLoaded: true });
  }

  show(picture) {
    this.picture = picture;
    this.stage.dataset.shows = "chart";
    this.chart.show(picture);
    this.toolbar.showPicture(picture, this.source.database);
    this.markSidebar();
  }

  showControls() {
    const state = { selection: this.selection, source: this.source, paging: this.picture?.plan.paging };
    const subject = JSON.stringify({ ...this.selection, page: 0 });
    if (subject === this.controls?.subject) state.paging ??= this.controls.paging; // the pager keeps the focus
    const hasPages = state.paging?.total > state.paging?.size;
    const signature = JSON.stringify([state.selection, state.source?.deviceCount, hasPages && state.paging]);
    // Replacing unchanged controls would close an open drop-down list.
    if (signature !== this.controls?.signature)
      showBuilder(
        this.builder,
        { ...state, reporting: this.reporting.element, actions: this.actions() },
        this.change.bind(this),
        this.remove.bind(this),
      );
    this.controls = { signature, subject, paging: state.paging };
  }

  /** Returns the buttons that make an alert or a part of a screen from the selection. */
  actions() {
    const reporting = (open) => () => this.source && open().catch((error) => note(error.message, true));
    const showCreated = () => {
      this.openedAt = 0;
      this.sidebar.reload();
      if (this.stage.isConnected) this.draw();
    };
    const alert = () => openAlertForm(this.source, showCreated);
    const add = () => openAddChart(this.selection, this.range, this.picture);
    return [
      this.selection.table && button("Alert", reporting(alert), { symbol: "bell", title: "create an alert" }),
      button("Add to screen", reporting(add), { symbol: "screen" }),
    ];
  }

  markSidebar() {
    const { paths, table, fields, filters } = this.selection;
    const ids = table
      ? [...fields.map((field) => tableRowId(table, field)), ...filters.map((filter) => tableRowId(table, ...filter))]
      : paths;
    const lines = this.picture?.lines.map((line, index) => [line.series.id, markOf(line, index)]) ?? [];
    this.sidebar.mark(new Map([...ids.map((id) => [id, "var(--accent)"]), ...lines]));
  }
}
