// The table of nodes, with the load and free resources of each.

import { fill, make } from "../dom.js";
import { bytes, countOf, short, span } from "../formats.js";

const STATES = { on: "good", off: "bad" };

const perSecond = (value) =>
  value === null || value === undefined ? "–" : short(value < 10 ? Math.round(value * 10) / 10 : Math.round(value));

function disk({ figures, node }, lasting) {
  const { disk_used_bytes: used, disk_free_bytes: free } = figures;
  if (free === undefined) return "–";
  const secondsLeft = lasting.get(node);
  const text =
    secondsLeft < Infinity && (secondsLeft > 365 * 86_400 ? "full in over a year" : `full in ${span(secondsLeft)}`);
  const meter = make("meter", {
    min: 0,
    max: used + free,
    value: used,
    high: (used + free) * 0.85,
    "aria-label": "disk used",
  });
  return [meter, make("small", {}, `${bytes(used)} used, ${bytes(free)} free`), text && make("small", {}, text)];
}

function memoryAccounts(figures) {
  return ["queries", "memtables", "buffers", "caches", "log"]
    .filter((name) => `memory_${name}_bytes` in figures) // older nodes do not report them
    .map((name) => `${name} ${bytes(figures[`memory_${name}_bytes`])}`)
    .join(", ");
}

const DENSE_ABOVE = 8; // with more nodes, each gets a single line

export function showNodes(parent, { nodes, lasting }) {
  const showHosts = nodes.some((node) => node.zone || node.host !== nodes[0].host); // one host needs no column
  const location = showHosts ? ["Host"] : [];
  const heads = ["Node", ...location, "Points/s", "Queries/s", "CPU", "Memory", "Disk", "Clients", "Uptime"];
  const rows = nodes.map((member) => {
    const { figures, rates } = member;
    const cells = [
      [
        make("span", { class: `dot ${STATES[member.state] ?? "warn"}` }),
        make(
          "span",
          { title: member.node },
          make("b", {}, member.name),
          make("small", {}, member.state === "on" ? member.address : `${member.address}, ${member.state}`),
        ),
      ],
      ...(showHosts ? [[member.host ?? "–", Boolean(member.zone) && make("small", {}, ` zone ${member.zone}`)]] : []),
      perSecond(rates.writes),
      perSecond(rates.queries),
      rates.cpu === null ? "–" : `${Math.round(rates.cpu * 100)} %`,
      figures.memory_bytes
        ? [
            make("span", { title: memoryAccounts(figures) }, bytes(figures.memory_bytes)),
            figures.machine_memory_free_bytes > 0 &&
              make("small", {}, `${bytes(figures.machine_memory_free_bytes)} free`),
          ]
        : "–",
      disk(member, lasting),
      figures.clients ?? figures.connections ?? "–",
      figures.uptime_seconds === undefined ? "–" : span(figures.uptime_seconds),
    ];
    return make(
      "tr",
      { class: member.state, data: { node: String(member.id) } },
      cells.map((cell, index) => make("td", { data: { label: heads[index] } }, cell)),
    );
  });
  fill(
    parent,
    make("h2", {}, countOf(nodes.length, "node")),
    make(
      "table",
      { class: nodes.length > DENSE_ABOVE ? "nodes dense" : "nodes" },
      make(
        "thead",
        {},
        make(
          "tr",
          {},
          heads.map((head) => make("th", {}, head)),
        ),
      ),
      make("tbody", {}, rows),
    ),
  );
}

/** Shows the leader, term and members of each group. */
export function showGroups(parent, { groups, nodes }) {
  const name = (text) => nodes.find((node) => node.node === text)?.name ?? text;
  const rows = groups.map((group) => {
    const members = group.rows.map((row) =>
      make(
        "span",
        { class: row.role === "leader" ? "member leads" : "member", title: `${row.role}, applied ${row.applied}` },
        name(row.node),
        row.lag > 0 && make("small", {}, ` ${countOf(row.lag, "entry", "entries")} behind`),
      ),
    );
    return make(
      "tr",
      {},
      make("td", {}, group.id ? `group ${group.id}` : "meta group"),
      make("td", {}, countOf(group.slots, "slot")),
      make("td", {}, group.leader ? name(group.leader) : make("b", { class: "wrong" }, "none")),
      make("td", { class: "members" }, members),
    );
  });
  fill(
    parent,
    make(
      "table",
      {},
      make(
        "thead",
        {},
        make(
          "tr",
          {},
          ["Group", "Holds", "Leader", "Members"].map((head) => make("th", {}, head)),
        ),
      ),
      make("tbody", {}, rows),
    ),
  );
}
