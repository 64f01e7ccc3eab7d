// The form that creates or replaces an MQTT rule, with a preview of the rows for a sample message.

import { button, fill, make } from "../dom.js";
import { columnsOf, tableOf } from "../query/result.js";
import { SYSTEM_DATABASE, quoteName, quoteString } from "../schema/tables.js";
import { executeUpdate, perMs, rows } from "../server.js";
import { debounce } from "../ticking.js";
import { timeZone } from "../zone.js";

const PREVIEW_ROWS = 20;
const ERROR_COLUMN = "Rejected";
const REQUIRED = { pattern: "Topic pattern", name: "Rule name", database: "Database", table: "Table" };
// option -> [label, placeholder]
const OPTIONS = {
  list: ["List with a row per item", "none"],
  fields: ["Part to keep", "everything"],
  tags: ["Tags from the payload", "path AS name"],
  time: ["Path of the time", "time of arrival"],
  time_unit: ["Time unit (s, ms, us, ns)", "automatic"],
  time_zone: ["Time zone", "that of the console"],
  ignore: ["Topics to ignore", "filters with + and #"],
  max_columns: ["New columns per device", "200"],
};
const PATTERN_HELP =
  "A level {name} becomes a tag, {field} names the column, and + matches any level. " +
  "At the end, {name#} and {field#} take the rest of the topic.";

function clausesOf(draft) {
  const timing = draft.time ? { time_zone: draft.time_zone || timeZone() } : { time_zone: "", time_unit: "" };
  const options = Object.entries({ ...draft, ...timing })
    .filter(([name, value]) => name in OPTIONS && value)
    .map(([name, value]) => `${name}=${quoteString(value)}`);
  const target = `TOPIC ${quoteString(draft.pattern)} INTO ${quoteName(draft.database)}.${quoteName(draft.table)}`;
  return options.length ? `${target} WITH (${options.join(", ")})` : target;
}

async function previewOf(draft, signal) {
  if (!draft.topic) return make("p", { class: "soft" }, "Enter a sample topic and payload to see their rows.");
  const message = `FOR ${quoteString(draft.topic)} PAYLOAD ${quoteString(draft.sample)}`;
  const result = await rows(`PREVIEW MQTT RULE ${clausesOf(draft)} ${message}`, PREVIEW_ROWS, signal, SYSTEM_DATABASE);
  const columns = columnsOf(result);
  const rejected = columns.at(-1).name === ERROR_COLUMN && columns.pop().cells[0];
  return [tableOf(columns, await perMs()), rejected && make("p", { class: "warn" }, `Partly rejected: ${rejected}`)];
}

/** Returns the form for a draft, with `topic` and `sample` for its preview. `done(isSaved)` is called at its end. */
export function ruleForm(initial, replaces, done) {
  const inputs = {};
  const field = (name, label, options = {}, tag = "input") => {
    inputs[name] = make(tag, { value: initial[name] ?? "", spellcheck: false, autocapitalize: "off", ...options });
    return make("label", { data: { input: name } }, label, inputs[name]);
  };
  const draft = () => Object.fromEntries(Object.entries(inputs).map(([name, input]) => [name, input.value]));
  const statement = () =>
    `CREATE ${replaces ? "OR REPLACE " : ""}MQTT RULE ${quoteName(draft().name)} ${clausesOf(draft())}`;
  const preview = make("div", { class: "preview", "aria-live": "polite" });
  const sql = make("pre");
  const failure = make("span", { class: "wrong", role: "alert" });
  const submit = make("button", { class: "main" }, replaces ? "Replace rule" : "Create rule");
  let previewing;

  async function refresh() {
    previewing?.abort();
    previewing = new AbortController();
    fill(sql, statement());
    for (const input of [inputs.time_unit, inputs.time_zone]) input.disabled = !inputs.time.value;
    try {
      fill(preview, await previewOf(draft(), previewing.signal));
    } catch (error) {
      if (error.name !== "AbortError") fill(preview, make("p", { class: "wrong" }, error.message));
    }
  }

  async function save(event) {
    event.preventDefault();
    submit.disabled = true;
    try {
      await executeUpdate(statement(), SYSTEM_DATABASE);
      done(true);
    } catch (error) {
      fill(failure, error.message);
      submit.disabled = false;
    }
  }

  const required = Object.entries(REQUIRED).map(([name, label]) =>
    field(name, label, { required: true, readOnly: replaces && name === "name" }),
  );
  const optional = Object.entries(OPTIONS).map(([name, [label, placeholder]]) => field(name, label, { placeholder }));
  const samples = [field("topic", "Sample topic"), field("sample", "Sample payload", { rows: 7 }, "textarea")];
  const cancel = button("Cancel", () => done(false));
  const form = make(
    "form",
    { class: "card", on: { input: debounce(refresh), submit: save } },
    make("h2", {}, replaces ? `Rule ${initial.name}` : "New rule"),
    make("p", { class: "soft" }, PATTERN_HELP),
    make(
      "div",
      { class: "pair" },
      make("div", { class: "inputs" }, required, optional),
      make("div", { class: "stack" }, samples),
    ),
    make("h2", {}, "Preview"),
    preview,
    sql,
    make("div", { class: "roles" }, submit, cancel, failure),
  );
  refresh();
  return form;
}
