// The Cluster view: the health of the cluster and the load on each node.

import { empty, fill, make, makeSvg } from "../dom.js";
import { age, bytes, formatTime, short, span } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { DENIED, NodeUnreachable, RequestError, call, user } from "../server.js";
import { accountName } from "../schema/tables.js";
import { listRollups, showRejected, showRollups, showStorage } from "./data.js";
import { showMoves } from "./moves.js";
import { showGroups, showNodes } from "./nodes.js";
import { runningQueries, showQueries } from "./queries.js";
import { Rates, secondsUntilFull } from "./rates.js";
import { showSlots } from "./slots.js";
import { refreshStatements } from "./statements.js";
import { Verdict } from "./verdict.js";

const POLL_MS = 5_000;
const SHAPES_POLL_MS = 15_000;
const FORECAST_S_MAX = 365 * 86_400;
const FIRST_POLL_MS = 1_000; // delay before the second poll, which gives the first rates

/** Names each node, by its host if that is unique, and sets `address` to its client address. */
function nameNodes(nodes) {
  const parts = nodes.map((node) => node.node.split(/:(?=\d+:\d+:\d+$)/));
  const hosts = new Set(parts.map(([host]) => host));
  nodes.forEach((node, index) => {
    const [host, ports = ""] = parts[index];
    node.address = `${host}:${ports.split(":").at(-1)}`;
    node.name = hosts.size === nodes.length && nodes.length > 1 ? host : `node ${node.id}`;
  });
}

/** Builds the view's model from one overview response. */
function clusterOf(overview, queries, rates) {
  const listed =
    overview.load.nodes ??
    (overview.migration.nodes ?? []).map(([id, node, state]) => ({ id, node, state, figures: {} }));
  const placements = new Map((overview.placement.nodes ?? []).map(({ id, host, zone }) => [id, { host, zone }]));
  const nodes = listed.map((node) => ({ ...node, ...placements.get(node.id), figures: node.figures ?? {} }));
  nameNodes(nodes);
  const groups = new Map();
  for (const row of overview.groups.groups ?? []) {
    if (row.group < 0) continue; // a placeholder for a node that is down
    if (!groups.has(row.group))
      groups.set(row.group, {
        id: row.group,
        rows: [],
        leader: null,
        slots: overview.migration.slots?.[row.group] ?? 0,
      });
    const group = groups.get(row.group);
    group.rows.push(row);
    if (row.role === "leader") group.leader = row.node;
  }
  (overview.host.ids ?? []).forEach((id, index) => {
    const [members, slots] = overview.host.groups[index];
    if (!groups.has(id)) groups.set(id, { id, rows: [], leader: null, slots });
    const { rows } = groups.get(id);
    rows.push(
      ...members
        .filter((node) => !rows.some((row) => row.node === node))
        .map((node) => ({ node, role: "off", lag: 0 })),
    );
  });
  return {
    nodes,
    queries,
    all: rates.take(nodes, overview.bounds_ms),
    lasting: secondsUntilFull(nodes),
    groups: [...groups.values()].sort((a, b) => a.id - b.id),
    findings: overview.findings,
    storage: overview.load.storage ?? [],
    rejected: overview.load.rejected_writes ?? [],
    backup: overview.load.last_backup,
    busiest: overview.hottest.devices ?? [],
    migration: overview.migration,
    snapshots: overview.snapshots.snapshots ?? [],
    warnings: overview.status.warnings ?? [],
    replication: overview.migration.replication ?? 1,
  };
}

function sparkline(values) {
  const maximum = Math.max(...values, 1e-9);
  const points = values
    .map((value, index) => `${(index / Math.max(1, values.length - 1)) * 100},${27 - (value / maximum) * 25}`)
    .join(" ");
  return makeSvg(
    "svg",
    { viewBox: "0 0 100 28", preserveAspectRatio: "none", class: "curve", "aria-hidden": "true" },
    values.length > 1 && makeSvg("polyline", { points }),
  );
}

/** Lists the devices that receive the most points, each with a link to its series. */
function showBusiest(parent, devices) {
  const rows = devices
    .slice(0, 8)
    .map(([device, rate]) =>
      make(
        "li",
        {},
        device.startsWith("root.")
          ? make("a", { href: `#explore?${new URLSearchParams({ s: `${device}.*` })}` }, device)
          : make("span", {}, device),
        make("span", { class: "soft" }, `${short(rate)}/s`),
      ),
    );
  fill(
    parent,
    make("h2", {}, "Highest write rates"),
    rows.length ? make("ul", {}, rows) : make("p", { class: "soft" }, "No writes at the moment."),
  );
}

const latencyText = (ms, operation) => (ms === null ? "all nodes" : `p99 latency of ${operation}: ${ms} ms`);

const tile = (title, value, detail, values) =>
  make(
    "div",
    { class: "tile card" },
    make("span", { class: "soft" }, title),
    make("strong", {}, value),
    make("small", {}, detail),
    values && sparkline(values),
  );

export function showCluster(view) {
  const rates = new Rates();
  const parts = Object.fromEntries(
    [
      "verdict",
      "tiles",
      "moves",
      "nodes",
      "slots",
      "queries",
      "busiest",
      "storage",
      "rejected",
      "rollups",
      "shapes",
    ].map((name) => [name, make("section", { class: `${name} card` })]),
  );
  parts.tiles.className = "tiles";
  parts.moves.hidden = true;
  const verdict = new Verdict(parts.verdict);
  let [rollups, queries] = [[], []];
  const groups = make("div");
  const details = make("details", { class: "card groups" }, make("summary", {}, "Groups and their leaders"), groups);
  fill(
    view,
    parts.verdict,
    parts.tiles,
    parts.moves,
    parts.nodes,
    make("div", { class: "pair" }, parts.storage, make("div", { class: "stack" }, parts.rejected, parts.rollups)),
    make("div", { class: "pair" }, parts.slots, make("div", { class: "stack" }, parts.queries, parts.busiest)),
    parts.shapes,
    details,
  );
  fill(parts.verdict, make("p", { class: "soft" }, "contacting the nodes ..."));

  function showTiles({ nodes, all, lasting, backup }) {
    const free = nodes.filter((node) => node.figures.disk_free_bytes !== undefined);
    const fullest = free.reduce((a, b) => (a && a.figures.disk_free_bytes <= b.figures.disk_free_bytes ? a : b), null);
    const secondsLeft = Math.min(...lasting.values());
    const forecast =
      secondsLeft < FORECAST_S_MAX ? `the first disk will be full in ${span(secondsLeft)}` : "of all nodes";
    const value = (rate) => (rate === null ? "–" : short(rate < 10 ? Math.round(rate * 10) / 10 : Math.round(rate)));
    fill(
      parts.tiles,
      tile("Points written", `${value(all.writes)}/s`, latencyText(all.slowest.writes, "inserts"), rates.curves.writes),
      tile("Queries", `${value(all.queries)}/s`, latencyText(all.slowest.queries, "queries"), rates.curves.queries),
      tile(
        "CPU",
        all.cpu === null ? "–" : `${(all.cpu * 100).toFixed(0)} %`,
        "of one core, all nodes",
        rates.curves.cpu,
      ),
      tile("Least free disk", fullest ? bytes(fullest.figures.disk_free_bytes) : "–", forecast),
      backup
        ? tile(
            "Last backup",
            age(backup.taken_ms),
            `${formatTime(backup.taken_ms).slice(0, 16)}, ${bytes(backup.bytes)}`,
          )
        : tile("Last backup", "none", "see docs/backup.md"),
    );
  }

  function show(cluster, signal) {
    view.classList.remove("away");
    verdict.show({ ...cluster, rollups }, signal);
    showTiles(cluster);
    showMoves(parts.moves, cluster);
    showNodes(parts.nodes, cluster);
    showSlots(parts.slots, cluster);
    showGroups(groups, cluster);
    showBusiest(parts.busiest, cluster.busiest);
    showStorage(parts.storage, cluster.storage);
    showRejected(parts.rejected, cluster.rejected);
  }

  /** Updates the rollups apart from the overview, because their query can wait for a group without a leader. */
  async function refreshRollups(signal) {
    try {
      rollups = await listRollups(signal);
      showRollups(parts.rollups, rollups);
    } catch (error) {
      showRollups(parts.rollups, [], error);
    }
  }

  /** Likewise. The overview must name the stopped nodes while no query can run. */
  async function refreshQueries(signal) {
    queries = await runningQueries(signal);
    showQueries(parts.queries, queries);
  }

  function showDenied() {
    leave();
    const grant = `GRANT MAINTAIN ON root.** TO USER ${accountName(user())}`;
    for (const part of [...Object.values(parts), details]) part.hidden = part !== parts.verdict;
    fill(
      parts.verdict,
      empty(
        "You do not have permission to view the cluster",
        make("p", {}, "This page requires the MAINTAIN privilege. An administrator can grant it:"),
        make("pre", {}, grant),
      ),
    );
  }

  async function refresh(signal) {
    try {
      show(clusterOf(await call("console/overview", {}, signal), queries, rates), signal);
    } catch (error) {
      if (error.name === "AbortError") return;
      verdict.suspend();
      if (error instanceof RequestError && error.code === DENIED) return showDenied();
      parts.verdict.className = "verdict card bad";
      view.classList.add("away");
      const advice =
        error instanceof NodeUnreachable
          ? "The information below is stale. Open the console on the web port of another node."
          : error.message;
      fill(
        parts.verdict,
        make("h1", {}, make("span", { class: "dot" }), "This node is not responding"),
        make("p", {}, advice),
      );
      throw error;
    }
  }

  const end = keepCurrent(refresh, () => (rates.curves.cpu.length ? POLL_MS : FIRST_POLL_MS));
  const endRollups = keepCurrent(refreshRollups, () => POLL_MS);
  const endQueries = keepCurrent(refreshQueries, () => POLL_MS);
  const endShapes = keepCurrent(
    (signal) => refreshStatements(parts.shapes, signal),
    () => SHAPES_POLL_MS,
  );
  const leave = () => (end(), endRollups(), endQueries(), endShapes());
  return { leave };
}
