// Shows the data transfers between nodes, with their progress and remaining time.

import { fill, make } from "../dom.js";
import { bytes, many, span } from "../formats.js";

function line(title, { done, total, rate, left, text }) {
  const bar = total > 0 && make("progress", { max: total, value: done, "aria-label": title });
  const parts = [
    total > 0 && `${bytes(done)} of ${bytes(total)}`,
    rate > 0 && `${bytes(rate)}/s`,
    left !== null && left !== undefined && `${span(left)} left`,
    text,
  ];
  return make("li", {}, make("b", {}, title), bar, make("span", { class: "soft" }, parts.filter(Boolean).join(", ")));
}

export function showMoves(parent, { migration, snapshots, nodes }) {
  const name = (id) => nodes.find((node) => node.id === id)?.name ?? `node ${id}`;
  const named = (text) => nodes.find((node) => node.node === text)?.name ?? text;
  const change = migration.change;
  const moves = (migration.moves ?? []).map((move) =>
    line(`${many(move.count, "slot")} from ${name(move.giver)} to ${name(move.receiver)}`, {
      done: move.bytes_done,
      total: move.bytes_total,
      rate: move.bytes_per_s,
      left: move.left_s,
      text: move.waits_for ? `waiting: ${move.waits_for}` : move.phase,
    }),
  );
  const copies = snapshots.map((one) => {
    const left = one.bytes_per_s > 0 ? (one.total - one.done) / one.bytes_per_s : null;
    return line(`Snapshot of group ${one.group} from ${named(one.from)} to ${named(one.to)}`, {
      done: one.done,
      total: one.total,
      rate: one.bytes_per_s,
      left,
    });
  });
  parent.hidden = !change && !moves.length && !copies.length;
  if (parent.hidden) return;
  const title = change
    ? `Change ${change.id}: ${change.kind} of ${name(change.node)}${change.paused ? ", paused" : ""}`
    : "In progress";
  const steps = (migration.steps ?? []).slice(0, 5).map((step) => make("li", { class: "soft" }, `next: ${step}`));
  fill(
    parent,
    make("h2", {}, title),
    change && make("p", { class: "soft" }, `${many(migration.slots_left, "slot")} left to move`),
    make("ul", { class: "moves" }, moves, copies, steps),
  );
}
