// Reads the chart of series of the tree. See `points.js` for the methods of a source.

import { hasValue, isNumeric } from "../formats.js";
import { futureStart } from "../present.js";
import { fixedListing, listing } from "../schema/listing.js";
import { lastNode, parentPath, unquote } from "../schema/paths.js";
import { newestIn } from "../schema/series.js";
import { perMs, toMs } from "../server.js";
import { LINES_PER_PAGE, canAverage, pageOf, readableSample } from "./points.js";
import { chartRows, chartScalar, chartSummary, chartTuples } from "./requests.js";

const PARTS = ["value", "low", "high", "count"]; // the columns of a series' windows
const BLOB_PARTS = ["value", "count"];
const pathsOf = (series) => series.map(({ id }) => id);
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
    measurement: { node, devices: unique(patterns.flatMap(devicesOf)), needsCast: !(isUniform && numbers.length) },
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
  static async open({ paths }, charts, signal) {
    const listings = [];
    for (const pattern of paths.keys()) {
      signal.throwIfAborted();
      // These requests lack the signal, because later pages outlive it.
      const fetchSeries = (limit, offset) => chartSummary(charts, { kind: "SeriesPage", pattern, limit, offset });
      const count = () => chartScalar(charts, { kind: "SeriesCount", pattern });
      listings.push(await listing(fetchSeries, count, ({ path }) => path));
    }
    if (!listings.some(({ total }) => total)) throw new Error(`series not found or not readable: ${paths.join(", ")}`);
    return new TreeSource(paths, charts, listings, await perMs());
  }

  constructor(paths, charts, listings, unitsPerMs) {
    Object.assign(this, { paths, charts, unitsPerMs, labels: [] });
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

  async extent(signal, bounds) {
    const times = [];
    for (const pattern of this.paths.keys())
      times.push(...(await chartTuples(this.charts, { kind: "Extent", bounds, pattern }, signal)).flat());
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

  async planTop({ from, to }, count, { aggregate, order }, signal) {
    const { node, type, unit, measurement, isUniform } = this.averaged[0];
    const request = { kind: "TopSeries", measurement, isUniform, bounds: { from, to }, count, aggregate, order };
    let scores; // [device, score]
    if (isUniform) {
      scores = await chartTuples(this.charts, request, signal);
    } else {
      const { names, columns } = await chartRows(this.charts, request, signal);
      scores = names.map((column, index) => [
        parentPath(column.slice(column.indexOf("(") + 1, -1)),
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

  async windows({ series, isMean, hasLasts }, bounds, step, signal) {
    if (isMean) return this.meanWindows(series, bounds, step, signal);
    const partsOf = ({ isNumber, type }) =>
      type === "BLOB" ? BLOB_PARTS : isNumber && hasLasts ? [...PARTS, "last"] : PARTS;
    const typed = series.map(({ id, type }) => ({ path: id, type }));
    const request = { kind: "SeriesWindows", series: typed, bounds, step, hasLasts };
    const { times, columns, sql } = await this.readColumns(request, series.flatMap(partsOf).length, signal);
    const samples = series.flatMap((entry) =>
      this.samples(
        entry,
        times,
        partsOf(entry).map((part) => [part, columns.shift()]),
      ),
    );
    return { samples, sql };
  }

  /** Reads a result of `count` columns. The node omits those of unreadable series, which would shift the others. */
  async readColumns(request, count, signal) {
    const result = await chartRows(this.charts, request, signal);
    if (result.names.length !== count) throw new Error("a selected series was deleted, or you lack READ_DATA on it");
    return result;
  }

  async meanWindows(series, bounds, step, signal) {
    const [samples, queries] = [[], []];
    for (const entry of series) {
      const request = { kind: "MeanWindows", measurement: entry.measurement, bounds, step };
      const { times, columns, sql } = await chartRows(this.charts, request, signal);
      queries.push(sql);
      const depths = columns.length / PARTS.length; // LEVEL returns a column for each length of path
      for (let depth = 0; depth < depths; depth++)
        samples.push(
          ...this.samples(
            entry,
            times,
            PARTS.map((part, index) => [part, columns[index * depths + depth]]),
          ),
        );
    }
    return { samples, sql: queries.join(";\n") };
  }

  async points({ series }, bounds, signal) {
    const request = { kind: "SeriesPoints", paths: pathsOf(series), bounds };
    const { times, columns, sql } = await this.readColumns(request, series.length, signal);
    return { sql, samples: series.flatMap((entry, index) => this.samples(entry, times, [["value", columns[index]]])) };
  }

  guessLasting({ id, isNumber }, signal) {
    return chartSummary(this.charts, { kind: "SeriesLasting", path: id, isNumber, before: futureStart() }, signal);
  }

  async newest({ series }, signal, before = futureStart()) {
    const request = { kind: "SeriesNewest", paths: pathsOf(series), before };
    return newestIn(await chartRows(this.charts, request, signal), this.unitsPerMs);
  }

  /** Returns the newest time of each device that has a selected field as `times`, and whether there are `more`. */
  async timesOfField(node, bounds, signal) {
    const request = { kind: "SeriesLastSeen", node, bounds };
    const { times: withPoints, more } = await chartSummary(this.charts, request, signal);
    const withoutPoints = more ? [] : (this.seriesByField.get(node) ?? []).map(({ path }) => [path, null]);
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
