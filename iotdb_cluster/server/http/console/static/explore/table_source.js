// Reads the chart of a table's fields. See `points.js` for the methods of a source.

import { isNumeric, tagText } from "../formats.js";
import { futureStart } from "../present.js";
import { fixedListing, listing } from "../schema/listing.js";
import { perMs, toMs, transpose } from "../server.js";
import { LINES_PER_PAGE, canAverage, pageOf, readableSample } from "./points.js";
import { ROWS_MAX, chartRows, chartScalar, chartSummary, chartTuples } from "./requests.js";

const nameOf = (values) => values.map(tagText).join(" · ");
const idOf = (field, values) => JSON.stringify([field.name, ...values]);

export class TableSource {
  /** Reads the chart's columns and devices. If it names no field, the node chooses one. */
  static async open(selection, charts, signal) {
    const columns = await chartSummary(charts, { kind: "Columns" }, signal);
    const source = new TableSource(selection, charts, columns, await perMs());
    source.devices = source.tags.length ? await source.listGroups(null) : fixedListing([[]]);
    source.deviceCount = source.devices.total;
    return source;
  }

  constructor({ table, filters }, charts, { fields, tags, labels }, unitsPerMs) {
    Object.assign(this, { table, filters, charts, fields, tags, labels, unitsPerMs, database: table.database });
    this.fieldNames = fields.map(({ name }) => name);
    this.averaged = fields.filter(canAverage);
  }

  /** Returns the listing of the selected devices, each as the values of its tags, or of the values of a label. */
  listGroups(by, signal) {
    return listing(
      (limit, offset) => chartSummary(this.charts, { kind: "Groups", by, limit, offset }, signal),
      () => chartScalar(this.charts, { kind: "GroupCount", by }, signal),
      nameOf,
    );
  }

  async extent(signal, bounds) {
    const [times] = await chartTuples(this.charts, { kind: "Extent", bounds }, signal);
    return times.filter((time) => time !== null).map((time) => toMs(time, this.unitsPerMs));
  }

  /** Returns a plan with a line for each field and group. A group has a value for each of the `keys`. */
  plan(keys, groups, isMean, paging) {
    const fields = isMean ? this.averaged : this.fields;
    const series = groups.flatMap((values) =>
      fields.map((field) => ({
        id: idOf(field, values),
        prefix: keys.length && fields.length > 1 ? `${field.name}: ` : "",
        name: keys.length ? nameOf(values) : field.name,
        axis: field.name,
        unit: isMean && field.type === "BOOLEAN" ? "share of true" : "",
        type: field.type,
        isNumber: isMean || isNumeric(field.type),
        deviceCount: isMean ? this.deviceCount / (paging?.total ?? 1) : 1,
        filters: keys.map((key, index) => [key, values[index]]),
      })),
    );
    const isSubset = keys.length > 0 && groups.length > 0 && groups.length !== paging?.total;
    return { series, isMean, paging, fields, lines: { keys, groups: isSubset ? groups : null, isMean } };
  }

  async pagedPlan(keys, groups, isMean, page) {
    const { items, paging } = await pageOf(groups, page, Math.ceil(LINES_PER_PAGE / this.fields.length));
    return this.plan(keys, items, isMean, paging);
  }

  planDevices(page) {
    return this.pagedPlan(this.tags, this.devices, false, page);
  }

  async planMean(page, by, signal) {
    if (!this.labels.includes(by)) return this.plan([], [[]], true);
    return this.pagedPlan([by], await this.listGroups(by, signal), true, page);
  }

  async planIncrease(page, by, period, signal) {
    const plan = await this.planMean(page, by, signal);
    return { ...plan, period, series: plan.series.map((series) => ({ ...series, unit: "" })) };
  }

  async planTop({ from, to }, count, { aggregate, order }, signal) {
    const request = { kind: "TopDevices", bounds: { from, to }, count, aggregate, order };
    const devices = await chartTuples(this.charts, request, signal);
    return this.plan(
      this.tags,
      devices.map(([, ...values]) => values),
      false,
    );
  }

  /** Converts rows of time, keys and fields to samples. `parts` names the columns of each field. */
  samples(rows, { series, lines, fields }, parts) {
    const byId = new Map(series.map((entry) => [entry.id, entry]));
    return rows.flatMap(([time, ...cells]) => {
      const values = cells.splice(0, lines.keys.length);
      return fields.map((field) => {
        const sample = { series: byId.get(idOf(field, values)), time: toMs(time, this.unitsPerMs) };
        for (const part of parts) sample[part] = cells.shift();
        return readableSample(sample, field.type, this.unitsPerMs);
      });
    });
  }

  async readSamples(plan, request, parts, signal) {
    const { columns, sql } = await chartRows(this.charts, { ...request, lines: plan.lines }, signal);
    return { sql, samples: this.samples(transpose(columns), plan, parts) };
  }

  windows(plan, bounds, step, signal) {
    const { hasLasts } = plan;
    const parts = ["value", "low", "high", "count", ...(hasLasts ? ["last"] : [])];
    return this.readSamples(plan, { kind: "Windows", bounds, step, hasLasts }, parts, signal);
  }

  increases(plan, bounds, zone, signal) {
    return this.readSamples(plan, { kind: "Increases", bounds, period: plan.period, zone }, ["value"], signal);
  }

  points(plan, bounds, signal) {
    return this.readSamples(plan, { kind: "Points", bounds }, ["value"], signal);
  }

  guessLasting({ axis, filters }, signal) {
    const device = filters.map(([, value]) => value);
    return chartSummary(this.charts, { kind: "Lasting", field: axis, device, before: futureStart() }, signal);
  }

  async newest(plan, signal, before = futureStart()) {
    const { samples } = await this.readSamples(plan, { kind: "Newest", before }, ["value", "at"], signal);
    const found = samples.filter(({ at }) => at !== null);
    return new Map(found.map(({ series, value, at }) => [series?.id, { value, time: toMs(at, this.unitsPerMs) }]));
  }

  async countReporting(bounds, signal) {
    return Number(await chartScalar(this.charts, { kind: "ReportingCount", bounds }, signal));
  }

  async lastSeen(bounds, signal, { ofAnyField = false } = {}) {
    const rows = await chartTuples(this.charts, { kind: "LastSeen", bounds, ofAnyField }, signal);
    const isComplete = rows.length < ROWS_MAX;
    const seen = new Set(rows.map(([, ...values]) => JSON.stringify(values)));
    const unseen = isComplete ? this.devices.items.filter((values) => !seen.has(JSON.stringify(values))) : [];
    const devices = [...unseen.map((values) => [null, ...values]), ...rows].map(([time, ...values]) => ({
      name: nameOf(values) || this.table.name,
      time: time === null ? null : toMs(time, this.unitsPerMs),
      selection: { filters: this.tags.map((tag, index) => [tag, values[index]]) },
    }));
    return { devices, isComplete };
  }
}
