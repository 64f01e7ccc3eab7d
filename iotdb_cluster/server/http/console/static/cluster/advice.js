// Describes the cluster's problems and their remedies: those of `iotdb doctor`, and trends that only this page sees.

import { countOf, span } from "../formats.js";

const DAY = 86_400;
const FULL_S = 14 * DAY; // a disk that fills up sooner needs attention
const FREE_FRACTION_MIN = 0.1;
const LAG_MAX = 10_000; // entries that a replica has not applied yet
const SLOW_QUERY_S = 60;

const listNames = (names) =>
  names.length > 3 ? `${names.slice(0, 3).join(", ")} and ${names.length - 3} more` : names.join(", ");

/** Converts the findings of `iotdb doctor` to advice, merging those that are equal on several nodes. */
function fromDoctor(findings, nodes) {
  const advice = new Map();
  for (const { wrong, node, what, do: todo } of findings) {
    const key = `${what}\n${todo}`;
    if (!advice.has(key)) advice.set(key, { bad: wrong, what, todo, names: [] });
    if (node) advice.get(key).names.push(nodes.find((member) => member.node === node)?.name ?? node);
  }
  return [...advice.values()].map(({ names, what, ...rest }) => ({
    ...rest,
    what: names.length ? `${listNames(names)}: ${what}` : what,
  }));
}

function* lagAdvice({ groups }) {
  const behind = groups.flatMap((group) => group.rows.filter((row) => row.lag > LAG_MAX && row.role !== "off"));
  if (behind.length) {
    const maxLag = Math.max(...behind.map((row) => row.lag));
    yield {
      what: `${countOf(behind.length, "replica")} behind by up to ${countOf(maxLag, "entry", "entries")}`,
      todo: "They catch up automatically. If the lag grows, that node's disk or network is too slow.",
    };
  }
}

function* diskAdvice({ nodes, lasting }) {
  const reporting = nodes.filter(({ figures }) => figures.disk_free_bytes !== undefined);
  const soon = reporting.filter(({ node }) => lasting.get(node) < FULL_S);
  const low = reporting.filter(
    (member) =>
      !soon.includes(member) &&
      member.figures.disk_free_bytes <
        FREE_FRACTION_MIN * (member.figures.disk_free_bytes + member.figures.disk_used_bytes),
  );
  const todo = "Add a node (iotdb add), or shorten the TTL of the largest tables and databases under Disk use.";
  const names = (members) =>
    `${members.length > 1 ? "disks" : "disk"} of ${listNames(members.map((node) => node.name))}`;
  if (soon.length) {
    const secondsLeft = Math.min(...soon.map(({ node }) => lasting.get(node)));
    yield {
      bad: secondsLeft < 2 * DAY,
      what: `The ${names(soon)} will be full in ${span(secondsLeft)} at the current rate`,
      todo,
    };
  }
  if (low.length)
    yield {
      what: `Less than 10% is free on the ${names(low)}`,
      todo,
    };
}

function* activityAdvice({ migration, queries }) {
  if (migration.change?.paused)
    yield { what: "A membership change is paused", todo: "Resume it with iotdb nodetool resume." };
  const subject = migration.change ? "A membership change" : "A transfer of files";
  for (const text of (migration.waiting ?? []).slice(0, 3))
    yield { what: `${subject} is waiting: ${text}`, todo: "It resumes automatically when this is resolved." };
  const long = queries.filter((query) => query.seconds > SLOW_QUERY_S);
  if (long.length)
    yield {
      what: `${countOf(long.length, "query", "queries")} running for more than a minute`,
      todo: "You can stop them in the list below.",
    };
}

function* rollupAdvice({ rollups }) {
  const problems = { FAILING: "cannot be refreshed", STUCK: "cannot receive new rows", INCOMPLETE: "missed changes" };
  for (const [state, problem] of Object.entries(problems)) {
    const names = rollups.filter((view) => view.state === state).map((view) => `${view.database}.${view.table_name}`);
    if (names.length) yield { what: `${listNames(names)} ${problem}`, todo: "See the error under Rollups." };
  }
}

/** Returns the `issues` to review, the most severe first, and the doctor's `suggestions`, as [{ what, todo, bad }]. */
export function adviceOn(cluster, findings) {
  const checked = fromDoctor(findings, cluster.nodes);
  const trends = [lagAdvice, diskAdvice, activityAdvice, rollupAdvice].flatMap((part) => [...part(cluster)]);
  return {
    issues: [...checked.filter(({ bad }) => bad), ...trends.sort((a, b) => Boolean(b.bad) - Boolean(a.bad))],
    suggestions: checked.filter(({ bad }) => !bad),
  };
}
