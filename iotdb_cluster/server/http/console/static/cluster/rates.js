// Computes rates from consecutive samples of the nodes' counters, and the time until their disks are full.

const KEPT_MAX = 121; // samples in a sparkline

/** Returns a counter's rate per second, or null if the node has restarted or a sample is missing. */
function rate(before, now, name) {
  const passed = (now?.uptime_seconds ?? 0) - (before?.uptime_seconds ?? Infinity);
  return passed > 0 ? Math.max(0, (now[name] - before[name]) / passed) : null;
}

const PART = 0.99;

/** Returns the 99th percentile in ms between two histogram samples, or null if nothing was recorded. */
function slowest(before, now, bounds) {
  const grown = now.map((count, at) => Math.max(0, count - (before?.[at] ?? count)));
  let left = PART * grown.reduce((one, other) => one + other, 0);
  if (!left) return null;
  const at = grown.findIndex((count) => (left -= count) <= 0);
  return bounds[Math.min(at, bounds.length - 1)];
}

const added = (columns) =>
  columns.length ? columns[0].map((_, at) => columns.reduce((total, one) => total + one[at], 0)) : [];

const sum = (values) => (values.length ? values.reduce((one, other) => one + other, 0) : null);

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
      const told = node.figures.uptime_seconds !== undefined;
      const of = (name) => (told ? rate(before, node.figures, name) : null);
      node.rates = { writes: of("points_written_total"), queries: of("queries_total"), cpu: of("cpu_seconds_total") };
      if (told) this.before.set(node.id, node.figures);
    }
    const all = { slowest: {} };
    for (const what of ["writes", "queries"]) {
      const took = added(nodes.map((node) => node.took?.[what]).filter(Boolean));
      all.slowest[what] = slowest(this.took[what], took, bounds);
      this.took[what] = took;
    }
    for (const [name, curve] of Object.entries(this.curves)) {
      all[name] = sum(nodes.map((node) => node.rates[name]).filter((value) => value !== null));
      if (all[name] !== null) curve.push(all[name]);
      if (curve.length > KEPT_MAX) curve.shift();
    }
    return all;
  }
}

/** Maps each node to the seconds until its disk is full at the current growth; Infinity if there is none. */
export function disksLast(nodes) {
  const told = nodes.filter(({ figures }) => figures.disk_growth_bytes_per_day !== undefined);
  return new Map(
    told.map(({ node, figures }) => [node, (figures.disk_free_bytes / figures.disk_growth_bytes_per_day) * 86_400]),
  );
}
