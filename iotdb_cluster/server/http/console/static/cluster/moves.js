// Shows the data transfers between nodes, with their progress and remaining time.

import { fill, make } from "../dom.js";
import { bytes, countOf, span } from "../formats.js";

function transferItem(title, { done, total, rate, left, text }) {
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
  const nameById = (id) => nodes.find((node) => node.id === id)?.name ?? `node ${id}`;
  const nameByAddress = (text) => nodes.find((node) => node.node === text)?.name ?? text;
  const change = migration.change;
  const moves = (migration.moves ?? []).map((move) =>
    transferItem(`${countOf(move.count, "slot")} from ${nameById(move.giver)} to ${nameById(move.receiver)}`, {
      done: move.bytes_done,
      total: move.bytes_total,
      rate: move.bytes_per_s,
      left: move.left_s,
      text: move.waits_for ? `waiting: ${move.waits_for}` : move.phase,
    }),
  );
  const copies = snapshots.map((snapshot) => {
    const left = snapshot.bytes_per_s > 0 ? (snapshot.total - snapshot.done) / snapshot.bytes_per_s : null;
    return transferItem(
      `Snapshot of group ${snapshot.group} from ${nameByAddress(snapshot.from)} to ${nameByAddress(snapshot.to)}`,
      {
        done: snapshot.done,
        total: snapshot.total,
        rate: snapshot.bytes_per_s,
        left,
      },
    );
  });
  parent.hidden = !change && !moves.length && !copies.length;
  if (parent.hidden) return;
  const title = change
    ? `Change ${change.id}: ${change.kind} of ${nameById(change.node)}${change.paused ? ", paused" : ""}`
    : "In progress";
  const steps = (migration.steps ?? []).slice(0, 5).map((step) => make("li", { class: "soft" }, `next: ${step}`));
  const timeLeft = migration.left_s > 0 ? `, about ${span(migration.left_s)} remaining` : "";
  fill(
    parent,
    make("h2", {}, title),
    change && make("p", { class: "soft" }, `${countOf(migration.slots_left, "slot")} left to move${timeLeft}`),
    make("ul", { class: "moves" }, moves, copies, steps),
  );
}
