// Describes the cluster's problems and their remedies.

import { many, span } from "../formats.js";

const DAY = 86_400;
const FULL_S = 14 * DAY; // a disk that fills up sooner needs attention
const FREE_PART = 0.1;
const BEHIND = 10_000; // entries that a replica has not applied yet
const LONG_S = 60;

const list = (names) =>
  names.length > 3 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", ");

function* ofNodes({ nodes, replication }) {
  const off = nodes.filter((node) => node.state === "off");
  if (!off.length) return;
  const rest =
    replication > 1
      ? "The other replicas of its data continue to serve clients."
      : "Its data has no other replica and is unavailable until it is back.";
  yield {
    bad: true,
    what: `${list(off.map((node) => node.name))} ${off.length > 1 ? "are" : "is"} not responding`,
    todo: `${rest} Restart it; if its machine is lost, see docs/operations.md, A node is dead.`,
  };
}

/** Converts the findings of `iotdb doctor` to advice, merging those that are equal on several nodes. */
export function fromDoctor(findings, nodes) {
  const found = new Map();
  for (const { wrong, node, what, do: todo } of findings) {
    const key = `${what}\n${todo}`;
    if (!found.has(key)) found.set(key, { bad: wrong, what, todo, names: [] });
    if (node) found.get(key).names.push(nodes.find((one) => one.node === node)?.name ?? node);
  }
  return [...found.values()].map(({ names, what, ...rest }) => ({
    ...rest,
    what: names.length ? `${list(names)}: ${what}` : what,
  }));
}

function* ofGroups({ groups, nodes, findings }) {
  yield* fromDoctor(findings, nodes);
  const behind = groups.flatMap((group) => group.rows.filter((row) => row.lag > BEHIND && row.role !== "off"));
  if (behind.length) {
    const most = Math.max(...behind.map((row) => row.lag));
    yield {
      what: `${many(behind.length, "replica")} behind by up to ${many(most, "entry", "entries")}`,
      todo: "They catch up automatically. If the lag grows, that node's disk or network is too slow.",
    };
  }
}

function* ofDisks({ nodes, lasting }) {
  const told = nodes.filter(({ figures }) => figures.disk_free_bytes !== undefined);
  const soon = told.filter(({ node }) => lasting.get(node) < FULL_S);
  const low = told.filter(
    (one) =>
      !soon.includes(one) &&
      one.figures.disk_free_bytes < FREE_PART * (one.figures.disk_free_bytes + one.figures.disk_used_bytes),
  );
  const todo =
    "Add a node (iotdb add), or shorten the retention period: SET TTL TO root.** 7776000000 keeps 90 days.";
  const names = (some) => `${some.length > 1 ? "disks" : "disk"} of ${list(some.map((node) => node.name))}`;
  if (soon.length) {
    const left = Math.min(...soon.map(({ node }) => lasting.get(node)));
    yield { bad: left < 2 * DAY, what: `The ${names(soon)} will be full in ${span(left)} at the current rate`, todo };
  }
  if (low.length)
    yield {
      what: `Less than 10% is free on the ${names(low)}`,
      todo,
    };
}

function* ofChanges({ migration, warnings, queries }) {
  if (migration.change?.paused)
    yield { what: "A membership change is paused", todo: "Resume it with nodetool resume." };
  for (const text of (migration.waiting ?? []).slice(0, 3))
    yield { what: `A membership change is waiting: ${text}`, todo: "It resumes automatically when this is resolved." };
  const long = queries.filter((query) => query.seconds > LONG_S);
  if (long.length)
    yield {
      what: `${many(long.length, "query", "queries")} running for more than a minute`,
      todo: "You can stop them in the list below.",
    };
  for (const text of warnings) {
    const [what, ...todo] = text.split(": ");
    yield { what, todo: todo.join(": ") };
  }
}

/** Returns advice about the cluster as [{ what, todo, bad }], the most severe first. */
export function adviceOn(cluster) {
  const found = [ofNodes, ofGroups, ofDisks, ofChanges].flatMap((part) => [...part(cluster)]);
  return found.sort((one, other) => Boolean(other.bad) - Boolean(one.bad));
}
