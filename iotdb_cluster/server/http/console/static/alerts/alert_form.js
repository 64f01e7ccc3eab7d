// The dialog that creates an alert from a chart, with a preview of the episodes that it would have had.

import { labeled, openForm, textInput } from "../dialog.js";
import { button, dropDown, fill, grid, make, note } from "../dom.js";
import { countOf, formatSecond, isNumeric } from "../formats.js";
import { sqlName } from "../query/vocabulary.js";
import { filterConditions, listTables, quoteName } from "../schema/tables.js";
import { PLAIN_SUCCESS, executeUpdate, isAdministrator, tuples } from "../server.js";
import { debounce } from "../ticking.js";
import { durationText, worstText } from "./episode_list.js";
import { deviceName, episodeOf } from "./episodes.js";
import { listReceivers, openReceiverForm } from "./receivers.js";

const PREVIEW_EPISODES_MAX = 1_000;
const PREVIEW_ROWS = 5;
const KINDS = { high: "is above", low: "is below", silent: "is silent" };
const DELAYS = {
  "": "no delay",
  "1m": "1 minute",
  "5m": "5 minutes",
  "15m": "15 minutes",
  "1h": "1 hour",
  "1d": "1 day",
};
const [LIMIT_DELAY, SILENCE_DELAY] = ["5m", "15m"];
const NUMBER = /^[+-]?(?:\d+\.?\d*|\.\d+)(?:e[+-]?\d+)?$/i;

const hint = (text) => make("p", { class: "soft" }, text);

function unusedName(wanted, takenNames) {
  let name = wanted;
  for (let number = 2; takenNames.includes(name); number++) name = `${wanted}_${number}`;
  return name;
}

/** Returns why a limit is invalid, or an empty string. */
function problemOf(limit, { labels, fields }) {
  const isColumn = [...labels, ...fields.map(({ name }) => name)].includes(limit.toLowerCase());
  return !isColumn && !NUMBER.test(limit) && /^[+-]?[.,]?\d/.test(limit)
    ? "Write the limit as a plain number such as 62.5, with a point and without a unit."
    : "";
}

/** Returns the clauses from ON to FOR, or null without a limit. A limit that is no number names a column. */
function definitionOf(source, { field, kind, limit, delay }) {
  if (kind !== "silent" && !limit) return null;
  const operand = NUMBER.test(limit) ? limit : sqlName(limit);
  const name = sqlName(field); // messages show the condition, so it has no needless quotes
  const test = kind === "silent" ? `SILENT(${name})` : `${name} ${kind === "high" ? ">" : "<"} ${operand}`;
  const table = `${quoteName(source.database)}.${quoteName(source.table.name)}`;
  return `ON ${table} WHEN ${[test, ...filterConditions(source.filters)].join(" AND ")}${delay && ` FOR ${delay}`}`;
}

async function previewOf(source, definition, signal) {
  const sql = `PREVIEW ALERT ${definition} SINCE now() - 7d`;
  const rows = await tuples(sql, PREVIEW_EPISODES_MAX, signal, source.database);
  if (!rows.length) return hint("It would have had no episodes in the last 7 days.");
  const episodes = rows.map((row) => episodeOf(null, row, source.unitsPerMs)).sort((a, b) => b.from - a.from);
  const count = `${rows.length === PREVIEW_EPISODES_MAX ? "at least " : ""}${countOf(rows.length, "episode")}`;
  const devices = countOf(new Set(episodes.map(deviceName)).size, "device");
  const cells = (episode) => [
    deviceName(episode) || source.table.name,
    formatSecond(episode.from),
    episode.to === null ? `${durationText(episode)} so far` : durationText(episode),
    worstText(episode),
  ];
  return [
    make("p", {}, "It would have had ", make("b", {}, count), ` of ${devices} in the last 7 days.`),
    grid(["Device", "Start", "Duration", "Worst"], episodes.slice(0, PREVIEW_ROWS).map(cells)),
  ];
}

class AlertForm {
  name = textInput({ required: true, on: { input: () => (this.isNamed = true) } });
  limit = textInput({ required: true, autofocus: true, on: { input: debounce(() => this.refresh()) } });
  condition = make("div", { class: "inputs" });
  delivery = make("div", { class: "inputs" });
  preview = make("div", { class: "preview", "aria-live": "polite" });
  sql = make("pre");

  constructor(source, receivers, takenNames) {
    Object.assign(this, { source, receivers, takenNames });
    this.draft = { delay: LIMIT_DELAY, kind: "high", receiver: receivers[0] ?? null };
    this.limit.placeholder = source.labels.length > source.tags.length ? "number or attribute" : "number";
    this.limitLabel = labeled("Limit", this.limit);
    this.nameLabel = labeled("Name", this.name);
    this.change({ field: source.fieldNames[0] });
  }

  /** Changes the draft, and keeps its parts consistent: only numbers have limits, and a silence needs a delay. */
  change(part) {
    const wasSilent = this.draft.kind === "silent";
    const draft = Object.assign(this.draft, part);
    const hasLimits = isNumeric(this.source.fields.find(({ name }) => name === draft.field).type);
    if (!hasLimits) draft.kind = "silent";
    const isSilent = draft.kind === "silent";
    if (isSilent !== wasSilent) draft.delay = isSilent ? SILENCE_DELAY : LIMIT_DELAY;
    if (!this.isNamed) this.name.value = unusedName(`${draft.field}_${draft.kind}`, this.takenNames);
    this.limit.disabled = this.limitLabel.hidden = isSilent;
    this.showControls(hasLimits, isSilent);
    this.refresh();
  }

  showControls(hasLimits, isSilent) {
    const focused = document.activeElement?.ariaLabel;
    const choice = (label, key, choices) =>
      labeled(
        label,
        dropDown(label, choices, this.draft[key], (value) => this.change({ [key]: value })),
      );
    const same = (names) => names.map((name) => [name, name]);
    const kinds = Object.entries(KINDS).filter(([kind]) => hasLimits || kind === "silent");
    const delays = Object.entries(DELAYS).filter(([delay]) => delay || !isSilent);
    const field = choice("Field", "field", same(this.source.fieldNames));
    fill(this.condition, field, choice("Condition", "kind", kinds), this.limitLabel, choice("For", "delay", delays));
    const added = (receiver) => {
      this.receivers = [...new Set([...this.receivers, receiver])];
      this.change({ receiver });
    };
    fill(
      this.delivery,
      this.nameLabel,
      choice("Notify", "receiver", [[null, "nobody"], ...same(this.receivers)]),
      isAdministrator() && button("New receiver", () => openReceiverForm(added), { symbol: "add" }),
    );
    const lists = [this.condition, this.delivery].flatMap((parent) => [...parent.querySelectorAll("select")]);
    lists.find((list) => list.ariaLabel === focused)?.focus();
  }

  definition() {
    return definitionOf(this.source, { ...this.draft, limit: this.limit.value.trim() });
  }

  statement() {
    const name = `${quoteName(this.source.database)}.${quoteName(this.name.value.trim())}`;
    const notify = this.draft.receiver === null ? "" : ` NOTIFY ${quoteName(this.draft.receiver)}`;
    return `CREATE ALERT ${name} ${this.definition() ?? "…"}${notify}`;
  }

  async refresh() {
    fill(this.sql, this.statement());
    const definition = this.definition();
    const problem = this.limit.disabled ? "" : problemOf(this.limit.value.trim(), this.source);
    this.limit.setCustomValidity(problem);
    if (definition === this.previewed) return;
    this.previewed = definition;
    this.previewing?.abort();
    if (problem) return fill(this.preview, make("p", { class: "wrong" }, problem));
    if (!definition) return fill(this.preview, hint("Enter a limit to see the episodes of the last 7 days."));
    const { signal } = (this.previewing = new AbortController());
    fill(this.preview, hint("Looking for episodes in the last 7 days…"));
    try {
      const content = await previewOf(this.source, definition, signal);
      if (!signal.aborted) fill(this.preview, content);
    } catch (error) {
      if (!signal.aborted) fill(this.preview, make("p", { class: "wrong" }, error.message));
    }
  }
}

/** Asks for an alert on the fields and devices of a `TableSource`. Calls `done()` once it exists. */
export async function openAlertForm(source, done) {
  const receivers = (await listReceivers()).map(({ Receiver }) => Receiver);
  const takenNames = (await listTables(source.database)).map(({ name }) => name);
  const form = new AlertForm(source, receivers, takenNames);
  form.name.addEventListener("input", () => fill(form.sql, form.statement()));
  const devices = source.filters.length ? "each device that the chart's filters select" : "each device";
  const content = [
    hint(`It watches ${devices} in ${source.database}.${source.table.name}, including those that are added later.`),
    form.condition,
    form.delivery,
    form.preview,
    make("details", {}, make("summary", {}, "SQL"), form.sql),
  ];
  const dialog = openForm("New alert", "Create alert", content, async () => {
    const { message, warnings = [] } = await executeUpdate(form.statement(), source.database);
    for (const warning of [message, ...warnings]) if (warning !== PLAIN_SUCCESS) note(warning, true);
    note(`The alert ${form.name.value} was created. The Alerts page lists its episodes.`);
    done();
  });
  dialog.addEventListener("close", () => form.previewing?.abort());
}
