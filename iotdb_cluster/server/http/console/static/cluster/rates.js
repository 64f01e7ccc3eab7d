// Computes rates from consecutive samples of the nodes' counters, and the time until their disks are full.

const SAMPLES_MAX = 121; // samples in a sparkline

/** Returns a counter's rate per second, or null if the node has restarted or a sample is missing. */
function rate(before, now, name) {
  const elapsed = (now?.uptime_seconds ?? 0) - (before?.uptime_seconds ?? Infinity);
  return elapsed > 0 ? Math.max(0, (now[name] - before[name]) / elapsed) : null;
}

const QUANTILE = 0.99;

/** Returns the 99th percentile in ms between two histogram samples, or null if nothing was recorded. */
function p99(before, now, bounds) {
  const increases = now.map((count, bucket) => Math.max(0, count - (before?.[bucket] ?? count)));
  let remaining = QUANTILE * increases.reduce((a, b) => a + b, 0);
  if (!remaining) return null;
  const bucket = increases.findIndex((count) => (remaining -= count) <= 0);
  return bounds[Math.min(bucket, bounds.length - 1)];
}

const sumHistograms = (columns) =>
  columns.length ? columns[0].map((_, bucket) => columns.reduce((total, column) => total + column[bucket], 0)) : [];

const sum = (values) => (values.length ? values.reduce((a, b) => a + b, 0) : null);

export class Rates {
  constructor() {
    this.before = new Map();
    this.took = {};
    this.curves = { writes: [], queries: [], cpu: [] };
  }

  /** Adds `rates` to each node of a `load` report, and returns the rates of the whole cluster. */
  take(nodes, bounds) {
    for (const node of nodes) {
      const before = this.before.get(node.id);
      const hasMetrics = node.figures.uptime_seconds !== undefined;
      const rateOf = (name) => (hasMetrics ? rate(before, node.figures, name) : null);
      node.rates = {
        writes: rateOf("points_written_total"),
        queries: rateOf("queries_total"),
        cpu: rateOf("cpu_seconds_total"),
      };
      if (hasMetrics) this.before.set(node.id, node.figures);
    }
    const all = { slowest: {} };
    for (const operation of ["writes", "queries"]) {
      const histogram = sumHistograms(nodes.map((node) => node.took?.[operation]).filter(Boolean));
      all.slowest[operation] = p99(this.took[operation], histogram, bounds);
      this.took[operation] = histogram;
    }
    for (const [name, curve] of Object.entries(this.curves)) {
      all[name] = sum(nodes.map((node) => node.rates[name]).filter((value) => value !== null));
      if (all[name] !== null) curve.push(all[name]);
      if (curve.length > SAMPLES_MAX) curve.shift();
    }
    return all;
  }
}

/** Maps each node to the seconds until its disk is full at the current rate; Infinity if usage is not growing. */
export function secondsUntilFull(nodes) {
  const reporting = nodes.filter(({ figures }) => figures.disk_growth_bytes_per_day !== undefined);
  return new Map(
    reporting.map(({ node, figures }) => [
      node,
      (figures.disk_free_bytes / figures.disk_growth_bytes_per_day) * 86_400,
    ]),
  );
}
