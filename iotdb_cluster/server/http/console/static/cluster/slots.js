// Draws the placement of the 10,000 slots, with one row per node: solid for a leader, pale for a follower.

import { fill, make, makeSvg } from "../dom.js";
import { countOf } from "../formats.js";

const SLOTS = 10_000;
const ROW_PX = 14;
const ROLES = { leads: "is the leader", copy: "has a replica", off: "has a replica and is down" };

export function showSlots(parent, { groups, nodes }) {
  const shown = groups.filter((group) => group.slots > 0);
  const total = shown.reduce((sum, group) => sum + group.slots, 0) || SLOTS;
  const rows = nodes.map((node) => {
    let left = 0;
    const parts = shown.map((group) => {
      const row = group.rows.find((replica) => replica.node === node.node);
      const x = left;
      left += (group.slots / total) * 1000;
      if (!row) return null;
      const role = node.state === "off" ? "off" : row.role === "leader" ? "leads" : "copy";
      const title = `group ${group.id}, ${countOf(group.slots, "slot")}: ${node.name} ${ROLES[role]}`;
      return makeSvg(
        "rect",
        { x: x + 0.75, y: 1, width: Math.max(0.5, left - x - 1.5), height: ROW_PX - 2, rx: 2, class: role },
        makeSvg("title", {}, title),
      );
    });
    const picture = makeSvg(
      "svg",
      {
        viewBox: `0 0 1000 ${ROW_PX}`,
        preserveAspectRatio: "none",
        role: "img",
        "aria-label": `slots of ${node.name}`,
      },
      parts,
    );
    return make("div", { class: "holds" }, make("span", { title: node.node }, node.name), picture);
  });
  const key = make(
    "p",
    { class: "key-line soft" },
    make("i", { class: "leads" }),
    "leader",
    make("i", { class: "copy" }),
    "replica",
    make("i", { class: "off" }),
    "down",
  );
  fill(parent, make("h2", {}, "Slot placement"), make("div", { class: "shares" }, rows), key);
}
