// The queries that chart series of the tree. See `points.js` for the methods of a source.

import { hasValue, isNumeric } from "../formats.js";
import { futureStart } from "../present.js";
import { fixedListing } from "../schema/listing.js";
import { belowRoot, lastNode, parentPath, unquote } from "../schema/paths.js";
import { listSeries, newestOf } from "../schema/series.js";
import { perMs, rows, toMs, toTimestamp, tuples } from "../server.js";
import { LINES_PER_PAGE, ROWS_MAX, canAverage, durationOf, pageOf, readableSample, timeCondition } from "./points.js";

const NUMBER_PARTS = { value: "avg", low: "min_value", high: "max_value", count: "count" };
const LANE_PARTS = { ...NUMBER_PARTS, value: "last_value" };
const BLOB_PARTS = { value: "last_value", count: "count" };
const ORDERED_TYPES = { BOOLEAN: "INT32", TEXT: "STRING" }; // min_value and max_value need these casts
const unique = (items) => [...new Set(items)];

/** Returns the patterns for the devices of the series that a pattern matches. */
const devicesOf = (pattern) => [parentPath(pattern), ...(lastNode(pattern) === "**" ? [pattern] : [])];

/** Describes how to aggregate all selected series with one measurement name, or returns null if none is a number. */
function measurementOf(node, matches) {
  const numbers = matches.filter(({ type }) => isNumeric(type));
  const members = numbers.length ? numbers : matches.filter(canAverage);
  if (!members.length) return null;
  const { type, unit } = members[0];
  const isUniform = members.every((series) => series.type === type);
  // A pattern would include the series that cannot be aggregated; if there are any, the others are listed.
  const patterns = unique(members.map((series) => (members.length < matches.length ? series.path : series.pattern)));
  return {
    node,
    name: unquote(node),
    type,
    unit,
    isUniform,
    deviceCount: members.length,
    operand: isUniform && numbers.length ? node : `CAST(${node} AS DOUBLE)`,
    from: unique(patterns.flatMap(devicesOf)).join(", "),
  };
}

/** Returns a listing with the items of several, one after another. */
function concatenated(listings) {
  async function page(offset, size) {
    const items = [];
    for (const part of listings) {
      if (offset < part.total && items.length < size) items.push(...(await part.page(offset, size - items.length)));
      offset = Math.max(0, offset - part.total);
    }
    return items;
  }
  return { total: listings.reduce((sum, { total }) => sum + total, 0), page };
}

export class TreeSource {
  /** Resolves the selected paths and patterns. */
  static async open({ paths }, signal) {
    const listings = [];
    for (const path of paths) {
      signal.throwIfAborted();
      listings.push(await listSeries(path)); // without the signal, because later pages outlive it
    }
    if (!listings.some(({ total }) => total)) throw new Error(`series not found or not readable: ${paths.join(", ")}`);
    return new TreeSource(paths, listings, await perMs());
  }

  constructor(paths, listings, unitsPerMs) {
    Object.assign(this, { paths, unitsPerMs, labels: [] });
    const matches = listings.flatMap(({ items }, index) =>
      items.map((series) => ({ ...series, pattern: paths[index] })),
    );
    const series = [...new Map(matches.map((entry) => [entry.path, entry])).values()];
    const isComplete = listings.every(({ items, total }) => items.length === total);
    const byMeasurement = Map.groupBy(series, ({ path }) => lastNode(path));
    this.series = isComplete ? fixedListing(series) : concatenated(listings);
    this.byDevice = Map.groupBy(series, ({ path }) => parentPath(path));
    this.hasOneMeasurement = byMeasurement.size === 1;
    // All series that a wildcard matches count as one field, because most of them may rarely change.
    this.patternsByField = Map.groupBy(paths, lastNode);
    this.seriesByField = Map.groupBy(matches, ({ pattern }) => lastNode(pattern));
    const nodes = [...this.patternsByField.keys()];
    this.fieldNames = nodes.some((node) => node.includes("*")) ? [] : nodes.map(unquote);
    this.deviceCount = this.hasOneMeasurement ? this.series.total : this.byDevice.size;
    this.hasMoreDevices = !isComplete && !this.hasOneMeasurement;
    this.averaged = [...byMeasurement].map(([node, members]) => measurementOf(node, members)).filter(Boolean);
  }

  during(bounds) {
    return timeCondition("time", bounds, this.unitsPerMs);
  }

  async extent(signal, bounds) {
    const where = bounds ? ` WHERE ${this.during(bounds)}` : "";
    const times = [];
    for (const operand of this.paths.map(belowRoot)) {
      const sql = `SELECT min_time(${operand}), max_time(${operand}) FROM root${where} GROUP BY LEVEL = 0`;
      times.push(...(await tuples(sql, 1, signal)).flat());
    }
    return times.filter(hasValue).map((time) => toMs(time, this.unitsPerMs));
  }

  plan(entries, paging) {
    const series = entries.map(({ path, type, unit }) => {
      const common = this.deviceCount > 1 ? parentPath(parentPath(path)) : parentPath(path);
      return {
        id: path,
        prefix: `${common}.`,
        name: path.slice(common.length + 1),
        axis: unquote(lastNode(path)),
        unit,
        type,
        isNumber: isNumeric(type),
      };
    });
    return { series, isMean: false, paging };
  }

  async planDevices(page) {
    const { items, paging } = await pageOf(this.series, page, LINES_PER_PAGE);
    return this.plan(items, paging);
  }

  async planMean(page) {
    const { items, paging } = await pageOf(fixedListing(this.averaged), page, LINES_PER_PAGE);
    const series = items.map((measurement) => ({
      ...measurement,
      id: measurement.node,
      prefix: "",
      axis: measurement.name,
      unit: measurement.type === "BOOLEAN" ? "share of true" : measurement.unit,
      isNumber: true,
    }));
    return { series, isMean: true, paging };
  }

  async planTop(bounds, count, { aggregate, order }, signal) {
    const { node, type, unit, operand, from, isUniform } = this.averaged[0];
    const name = aggregate === "avg" ? aggregate : `${aggregate}_value`;
    const selected = `FROM ${from} WHERE ${this.during(bounds)}`;
    let scores; // [device, score]
    if (isUniform) {
      const score = `${name}(${operand})`;
      const ranked = `HAVING ${score} >= 0 OR ${score} < 0 ORDER BY ${score} ${order}, DEVICE LIMIT ${count}`;
      scores = await tuples(`SELECT ${score} ${selected} ${ranked} ALIGN BY DEVICE`, count, signal);
    } else {
      // ALIGN BY DEVICE requires one type, so each series gets a column.
      const { names, columns } = await rows(`SELECT ${name}(${node}) ${selected}`, 1, signal);
      scores = names.map((column, index) => [
        parentPath(column.slice(name.length + 1, -1)),
        Number(columns[index]?.[0] ?? NaN),
      ]);
      scores = scores
        .filter(([, score]) => !Number.isNaN(score))
        .sort(([, a], [, b]) => (order === "ASC" ? a - b : b - a));
    }
    const seriesOf = ([device]) => {
      const all = this.byDevice.get(device);
      return all?.length * count <= LINES_PER_PAGE ? all : [{ path: `${device}.${node}`, type, unit }];
    };
    return this.plan(scores.slice(0, count).flatMap(seriesOf));
  }

  /** Returns the samples of one series. `columns` maps the parts of a sample to their cells. */
  samples(series, times, columns) {
    return times.map((time, row) => {
      const sample = { series, time: toMs(time, this.unitsPerMs) };
      for (const [part, cells] of columns) sample[part] = cells?.[row];
      return readableSample(sample, series.type, this.unitsPerMs);
    });
  }

  async windows({ series, isMean, hasLasts }, { from, to }, step, signal) {
    const [start, end] = [from, to].map((ms) => toTimestamp(ms, this.unitsPerMs));
    const windows = `GROUP BY ([${start}, ${end}), ${durationOf(step)})`;
    if (isMean) return this.meanWindows(series, windows, signal);
    const numberParts = hasLasts ? { ...NUMBER_PARTS, last: "last_value" } : NUMBER_PARTS;
    const partsOf = ({ isNumber, type }) => (isNumber ? numberParts : type === "BLOB" ? BLOB_PARTS : LANE_PARTS);
    const callOf = ({ id, type }, name) => {
      const needsCast = type in ORDERED_TYPES && [LANE_PARTS.low, LANE_PARTS.high].includes(name);
      return `${name}(${needsCast ? `CAST(${belowRoot(id)} AS ${ORDERED_TYPES[type]})` : belowRoot(id)})`;
    };
    const select = (items) => `SELECT ${items.join(", ")}\nFROM root\n${windows}`;
    const calls = series.flatMap((entry) => Object.values(partsOf(entry)).map((name) => callOf(entry, name)));
    const { times, columns } = await this.readColumns(select(calls), calls.length, signal);
    const samples = series.flatMap((entry) =>
      this.samples(
        entry,
        times,
        Object.keys(partsOf(entry)).map((part) => [part, columns.shift()]),
      ),
    );
    return { samples, sql: select(series.map((entry) => callOf(entry, partsOf(entry).value))) };
  }

  /** Runs a query of `count` columns. The node omits those of unreadable series, which would shift the others. */
  async readColumns(sql, count, signal) {
    const result = await rows(sql, ROWS_MAX, signal);
    if (result.names.length !== count) throw new Error("a selected series was deleted, or you lack READ_DATA on it");
    return result;
  }

  async meanWindows(series, windows, signal) {
    const select = ({ operand, from }, names) =>
      `SELECT ${names.map((name) => `${name}(${operand})`).join(", ")}\nFROM ${from}\n${windows}, LEVEL = 0`;
    const [parts, samples] = [Object.keys(NUMBER_PARTS), []];
    for (const entry of series) {
      const { times, columns } = await rows(select(entry, Object.values(NUMBER_PARTS)), ROWS_MAX, signal);
      const depths = columns.length / parts.length; // LEVEL returns a column for each length of path
      for (let depth = 0; depth < depths; depth++)
        samples.push(
          ...this.samples(
            entry,
            times,
            parts.map((part, index) => [part, columns[index * depths + depth]]),
          ),
        );
    }
    return { samples, sql: series.map((entry) => select(entry, ["avg"])).join(";\n") };
  }

  async points({ series }, bounds, signal) {
    const sql = `SELECT ${series.map(({ id }) => belowRoot(id)).join(", ")}\nFROM root\nWHERE ${this.during(bounds)}`;
    const { times, columns } = await this.readColumns(sql, series.length, signal);
    return { sql, samples: series.flatMap((entry, index) => this.samples(entry, times, [["value", columns[index]]])) };
  }

  async recent(series, count, signal) {
    const sql = `SELECT ${belowRoot(series.id)} FROM root WHERE ${this.during({ to: futureStart() })}`;
    const { times, columns } = await this.readColumns(`${sql} ORDER BY TIME DESC LIMIT ${count}`, 1, signal);
    return this.samples(series, times, [["value", columns[0]]]);
  }

  newest({ series }, signal, before) {
    const paths = series.map(({ id }) => id);
    return newestOf(paths, signal, before);
  }

  /** Returns the newest time of each device that has a selected field as `times`, and whether there are `more`. */
  async timesOfField(node, bounds, signal) {
    const operands = this.patternsByField.get(node).map(belowRoot).join(", ");
    const sql = `SELECT LAST ${operands} FROM root WHERE ${this.during(bounds)} ORDER BY TIME ASC`;
    const { times, columns, more } = await rows(sql, ROWS_MAX, signal);
    const withoutPoints = more ? [] : (this.seriesByField.get(node) ?? []).map(({ path }) => [path, null]);
    const withPoints = (columns[0] ?? []).map((path, row) => [path, toMs(times[row], this.unitsPerMs)]);
    // Later entries replace earlier ones, which leaves the newest time of each device.
    const entries = [...withoutPoints, ...withPoints].map(([path, time]) => [parentPath(path), { path, time }]);
    return { times: new Map(entries), more };
  }

  async findLastSeen(bounds, signal, ofAnyField) {
    const devices = new Map();
    let isComplete = true;
    for (const node of this.patternsByField.keys()) {
      const { times, more } = await this.timesOfField(node, bounds, signal);
      isComplete &&= !more;
      for (const [name, { path, time }] of times) {
        const other = devices.get(name);
        const isOlder = other && (time ?? -Infinity) < (other.time ?? -Infinity);
        if (other && isOlder === ofAnyField) continue;
        const paths = this.byDevice.get(name)?.length > 1 ? [`${name}.*`] : [path];
        devices.set(name, { name, time, selection: { paths } });
      }
    }
    return { devices: [...devices.values()], isComplete };
  }

  async countReporting(bounds, signal) {
    const { devices, isComplete } = await this.findLastSeen(bounds, signal, false);
    return isComplete ? devices.filter(({ time }) => time !== null).length : null;
  }

  async lastSeen(bounds, signal, { ofAnyField = false } = {}) {
    const seen = await this.findLastSeen(bounds, signal, ofAnyField);
    // A device would seem silent if its newer series were cut off.
    if (!seen.isComplete && !this.hasOneMeasurement && !ofAnyField)
      throw new Error("too many series are selected: choose one measurement");
    return seen;
  }
}
