// The queries that chart the fields of a table. See `points.js` for the methods of a source.

import { isNumeric, tagText } from "../formats.js";
import { futureStart } from "../present.js";
import { fixedListing, listing } from "../schema/listing.js";
import {
  hasAnyOf,
  isLabel,
  isSavedQuery,
  listColumns,
  listValues,
  quoteName,
  quoteString,
  where,
} from "../schema/tables.js";
import { perMs, records, scalar, toMs, tuples } from "../server.js";
import { LINES_PER_PAGE, ROWS_MAX, canAverage, durationOf, pageOf, readableSample, timeCondition } from "./points.js";

const nameOf = (values) => values.map(tagText).join(" · ");
const asNumber = ({ name, type }) => (type === "BOOLEAN" ? `CAST(${quoteName(name)} AS INT32)` : quoteName(name));
const idOf = (field, values) => JSON.stringify([field.name, ...values]);
const groupBy = (keys) => (keys.length ? `\nGROUP BY ${keys.join(", ")}` : "");

export class TableSource {
  /** Reads the table's columns and devices. Without `fields`, it chooses one, preferably a number. */
  static async open({ table, fields, filters }, signal) {
    const [columns, hasQuery] = await Promise.all([listColumns(table, signal), isSavedQuery(table, signal)]);
    const source = new TableSource(table, columns, fields, filters, await perMs());
    source.devices = await (hasQuery && source.tags.length ? source.listTagValues() : source.listDevices());
    source.deviceCount = source.devices.total;
    return source;
  }

  constructor(table, columns, fieldNames, filters, unitsPerMs) {
    Object.assign(this, { table, unitsPerMs, database: table.database, from: `FROM ${quoteName(table.name)}` });
    const inCategory = (wanted) => columns.filter(({ category }) => category === wanted);
    const available = inCategory("FIELD");
    if (!available.length) throw new Error(`${table.name} has no fields to chart`);
    if (!inCategory("TIME").length) throw new Error(`${table.name} has no time column to chart`);
    this.fields = fieldNames.map((name) => available.find((field) => field.name === name));
    if (this.fields.includes(undefined))
      throw new Error(`${table.name} has no field ${fieldNames[this.fields.indexOf(undefined)]}`);
    if (!this.fields.length) this.fields = [available.find(({ type }) => isNumeric(type)) ?? available[0]];
    this.fieldNames = this.fields.map(({ name }) => name);
    this.time = quoteName(inCategory("TIME")[0].name);
    this.tags = inCategory("TAG").map(({ name }) => name);
    this.labels = columns.filter(isLabel).map(({ name }) => name);
    this.averaged = this.fields.filter(canAverage);
    this.conditions = [...Map.groupBy(filters, ([column]) => column)].map(([column, pairs]) =>
      hasAnyOf(
        column,
        pairs.map(([, value]) => value),
      ),
    );
  }

  select(items, conditions, keys = []) {
    return `SELECT ${items.join(", ")}\n${this.from}${where(conditions)}${groupBy(keys)}`;
  }

  query(sql, signal) {
    return tuples(sql, ROWS_MAX, signal, this.database);
  }

  /** Returns the listing of the selected devices, each as the values of its tags. */
  listDevices() {
    if (!this.tags.length) return fixedListing([[]]);
    const devices = `DEVICES ${this.from}${where(this.conditions)}`;
    const fetchDevices = async (limit, offset) =>
      (await records(`SHOW ${devices} OFFSET ${offset} LIMIT ${limit}`, limit, undefined, this.database)).map(
        (device) => this.tags.map((tag) => device[tag]),
      );
    return listing(fetchDevices, () => scalar(`COUNT ${devices}`, undefined, this.database), nameOf);
  }

  /** Returns the same for a saved query, whose devices are the distinct values of its tags. */
  listTagValues() {
    const tags = this.tags.map(quoteName);
    const groups = this.select(tags, this.conditions, tags);
    const fetchGroups = (limit, offset) =>
      tuples(`${groups} ORDER BY ${tags.join(", ")} LIMIT ${limit} OFFSET ${offset}`, limit, undefined, this.database);
    return listing(fetchGroups, () => scalar(`SELECT count(*) FROM (${groups})`, undefined, this.database), nameOf);
  }

  during(bounds) {
    return timeCondition(this.time, bounds, this.unitsPerMs);
  }

  async extent(signal, bounds) {
    const conditions = bounds ? [...this.conditions, this.during(bounds)] : this.conditions;
    const [times] = await this.query(this.select([`min(${this.time})`, `max(${this.time})`], conditions), signal);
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
    const matches = groups.map((values) => keys.map((key, index) => hasAnyOf(key, [values[index]])).join(" AND "));
    const isSubset = keys.length > 0 && groups.length !== paging?.total;
    const conditions = [...this.conditions, ...(isSubset ? [`(${matches.join("\n    OR ")})`] : [])];
    return { series, isMean, paging, fields, conditions, keys: keys.map(quoteName) };
  }

  async pagedPlan(keys, groups, isMean, page) {
    const { items, paging } = await pageOf(groups, page, Math.ceil(LINES_PER_PAGE / this.fields.length));
    return this.plan(
      keys,
      items.map((item) => [item].flat()),
      isMean,
      paging,
    );
  }

  planDevices(page) {
    return this.pagedPlan(this.tags, this.devices, false, page);
  }

  async planMean(page, by, signal) {
    if (!this.labels.includes(by)) return this.plan([], [[]], true);
    return this.pagedPlan([by], await listValues(this.table, by, this.conditions, signal), true, page);
  }

  async planIncrease(page, by, period, signal) {
    const plan = await this.planMean(page, by, signal);
    return { ...plan, period, series: plan.series.map((series) => ({ ...series, unit: "" })) };
  }

  async planTop(bounds, count, { aggregate, order }, signal) {
    const [tags, score] = [this.tags.map(quoteName), `${aggregate}(${asNumber(this.averaged[0])})`];
    const scores = this.select([score, ...tags], [...this.conditions, this.during(bounds)], tags);
    // Only numbers pass HAVING: NaN would sort above them.
    const ranked = `HAVING ${score} >= 0 OR ${score} < 0 ORDER BY ${[`1 ${order}`, ...tags].join(", ")} LIMIT ${count}`;
    const devices = await this.query(`${scores} ${ranked}`, signal);
    return this.plan(
      this.tags,
      devices.map(([, ...values]) => values),
      false,
    );
  }

  /** Converts rows of time, keys and fields to samples. `partsOf(field)` names the columns of a field. */
  samples(rows, { series, keys, fields }, partsOf) {
    const byId = new Map(series.map((entry) => [entry.id, entry]));
    return rows.flatMap(([time, ...cells]) => {
      const values = cells.splice(0, keys.length);
      return fields.map((field) => {
        const sample = { series: byId.get(idOf(field, values)), time: toMs(time, this.unitsPerMs) };
        for (const part of partsOf(field)) sample[part] = cells.shift();
        return readableSample(sample, field.type, this.unitsPerMs);
      });
    });
  }

  async windows(plan, bounds, step, signal) {
    const { keys, fields, conditions, isMean } = plan;
    const aggregatesOf = (field) => {
      const [name, operand] = [quoteName(field.name), asNumber(field)];
      const value = isMean || isNumeric(field.type) ? `avg(${operand})` : `last(${name})`;
      const last = plan.hasLasts && { last: `last(${name})` };
      return { value, low: `min(${operand})`, high: `max(${operand})`, count: `count(${name})`, ...last };
    };
    const window = `date_bin(${durationOf(step)}, ${this.time}) AS ${this.time}`;
    const select = (items) =>
      this.select([window, ...keys, ...items], [this.during(bounds), ...conditions], [1, ...keys]);
    const parts = new Map(fields.map((field) => [field, Object.keys(aggregatesOf(field))]));
    const rows = await this.query(select(fields.flatMap((field) => Object.values(aggregatesOf(field)))), signal);
    const values = fields.map((field) => `${aggregatesOf(field).value} AS ${quoteName(field.name)}`);
    const sql = `${select(values)}\nORDER BY 1`;
    return { sql, samples: this.samples(rows, plan, (field) => parts.get(field)) };
  }

  async increases(plan, bounds, zone, signal) {
    const { keys, fields, conditions, period } = plan;
    // A reading at the boundary belongs to the period that it ends, as in docs/recipes.md.
    const range = this.during({ from: bounds.from, to: bounds.to + 1 });
    const window = `date_trunc('${period}', ${this.time} - INTERVAL '1 ms', ${quoteString(zone)}) AS ${this.time}`;
    // The unit of a counter is unknown, so the tolerance is relative. The zeros of a boolean are real.
    const stepOf = (field, value = asNumber(field)) =>
      isNumeric(field.type) ? `counter_diff(${value}, tolerance => ${value} / 10.0)` : `counter_diff(${value})`;
    const sums = fields.map((field) => `sum(${stepOf(field)}) AS ${quoteName(field.name)}`);
    const select = this.select([window, ...keys, ...sums], [range, ...conditions], [1, ...keys]);
    const sql = `${select}\nORDER BY 1`;
    return { sql, samples: this.samples(await this.query(sql, signal), plan, () => ["value"]) };
  }

  async points(plan, bounds, signal) {
    const fields = plan.fields.map(({ name }) => quoteName(name));
    const hasValue = `(${fields.map((field) => `${field} IS NOT NULL`).join(" OR ")})`;
    const sql = this.select([this.time, ...plan.keys, ...fields], [this.during(bounds), hasValue, ...plan.conditions]);
    return { sql: `${sql}\nORDER BY 1`, samples: this.samples(await this.query(sql, signal), plan, () => ["value"]) };
  }

  async recent({ axis, filters }, count, signal) {
    const field = quoteName(axis);
    const device = filters.map(([tag, value]) => hasAnyOf(tag, [value]));
    const conditions = [this.during({ to: futureStart() }), `${field} IS NOT NULL`, ...device];
    const sql = this.select([this.time, field], conditions);
    const rows = await this.query(`${sql} ORDER BY 1 DESC LIMIT ${count}`, signal);
    return rows.map(([time, value]) => ({ time: toMs(time, this.unitsPerMs), value }));
  }

  async newest(plan, signal, before = futureStart()) {
    const names = plan.fields.map(({ name }) => quoteName(name));
    const items = [0, ...plan.keys, ...names.flatMap((name) => [`last(${name})`, `last_by(${this.time}, ${name})`])];
    const conditions = [this.during({ to: before }), ...plan.conditions];
    const rows = await this.query(this.select(items, conditions, plan.keys), signal);
    const samples = this.samples(rows, plan, () => ["value", "at"]).filter(({ at }) => at !== null);
    return new Map(samples.map(({ series, value, at }) => [series?.id, { value, time: toMs(at, this.unitsPerMs) }]));
  }

  /** Returns an aggregate for the time until which all selected fields have values. It is null if one has none. */
  seenUntil() {
    const times = this.fieldNames.map((name) => `last_by(${this.time}, ${quoteName(name)})`);
    if (times.length === 1) return times[0];
    return `CASE WHEN ${times.map((time) => `${time} IS NOT NULL`).join(" AND ")} THEN least(${times.join(", ")}) END`;
  }

  async countReporting(bounds, signal) {
    const conditions = [this.during(bounds), ...this.conditions];
    const times = this.select([`${this.seenUntil()} AS seen`], conditions, this.tags.map(quoteName));
    return Number(await scalar(`SELECT count(seen) FROM (${times})`, signal, this.database));
  }

  async lastSeen(bounds, signal, { ofAnyField = false } = {}) {
    const tags = this.tags.map(quoteName);
    const conditions = [this.during(bounds), ...this.conditions];
    const time = ofAnyField ? `max(${this.time})` : this.seenUntil();
    const sql = `${this.select([time, ...tags], conditions, tags)} ORDER BY 1 NULLS FIRST`;
    const rows = await this.query(sql, signal);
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
