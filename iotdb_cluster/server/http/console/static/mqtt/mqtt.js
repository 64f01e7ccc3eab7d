// The MQTT view: the topics with rejected or waiting messages, the rules, and the form for a rule.

import { linkTo } from "../address.js";
import { showCard } from "../cluster/data.js";
import { confirm } from "../dialog.js";
import { button, fill, make } from "../dom.js";
import { age, countOf, number } from "../formats.js";
import { keepAdminViewCurrent } from "../freshness.js";
import { SYSTEM_DATABASE, quoteName, quoteString } from "../schema/tables.js";
import { executeUpdate, perMs, records, toMs } from "../server.js";
import { ruleForm } from "./rule_form.js";
import { closestRule, completed, draftOf, suggestRule } from "./suggestions.js";

const POLL_MS = 3_000;
const ROWS_MAX = 1_000;
const SAMPLE_CHARS_MAX = 200;
const NO_RULE = "no rule matches the topic"; // in the error of a message

const shortened = (text) => (text.length > SAMPLE_CHARS_MAX ? `${text.slice(0, SAMPLE_CHARS_MAX)}…` : text);

export function showMqtt(view) {
  const editor = make("div", { hidden: true });
  const rejectedCard = make("section", { class: "card topics" });
  const rulesCard = make("section", { class: "card rules" });
  const waitingCard = make("section", { class: "card waiting", hidden: true });
  let rules = [];
  let rejections = [];
  let unitsPerMs = 1;
  const outcome = make("p", { class: "card", role: "status", hidden: true }); // of the latest action
  fill(view, editor, outcome, waitingCard, rejectedCard, rulesCard);

  /** Opens the form for a rule, or else for a new one. `message` is the sample, and `ignored` a topic to ignore. */
  function edit(rule, message = { topic: "", sample: "" }, ignored = "") {
    const done = (isSaved) => {
      fill(editor).hidden = true;
      if (!isSaved) return;
      const isWaiting = rejections.some(({ waiting }) => waiting > 0);
      const advice = isWaiting ? " Replay the waiting messages to store them." : "";
      showOutcome(`The rule is saved, and applies from the next message on.${advice}`, false);
      reload();
    };
    const example = { topic: message.topic, sample: completed(message.sample) };
    const draft = rule ? draftOf(rule) : suggestRule(example, rules);
    const ignore = [draft.ignore, ignored].filter(Boolean).join(", ");
    fill(editor, ruleForm({ ...draft, ...example, ignore }, Boolean(rule), done));
    editor.hidden = false;
    editor.querySelector("input").focus();
  }

  function drop({ name }) {
    const text = "Its messages are no longer stored. Its table stays. This cannot be undone.";
    confirm(`Drop the rule ${name}?`, "Drop rule", text, () =>
      executeUpdate(`DROP MQTT RULE IF EXISTS ${quoteName(name)}`, SYSTEM_DATABASE).then(reload),
    );
  }

  function showOutcome(text, isProblem) {
    Object.assign(fill(outcome, text), { hidden: false, className: `card outcome ${isProblem ? "wrong" : ""}` });
  }

  /** Runs REPLAY or DISCARD for the waiting messages of a topic filter, and reports its counts. */
  async function resolve(verb, topic) {
    const sql = `${verb} MQTT MESSAGES TOPIC ${quoteString(topic)}`;
    try {
      const [counts] = await records(sql, 1, undefined, SYSTEM_DATABASE);
      const parts = Object.entries(counts).map(([name, count]) => `${number(count)} ${name.replace("_", " ")}`);
      showOutcome(`${topic}: ${parts.join(", ")}`, counts.waiting > 0 || counts.superseded_rows > 0);
    } catch (error) {
      showOutcome(error.message, true);
    }
    reload();
  }

  function discard({ topic, waiting }) {
    const text = `${countOf(waiting, "waiting message")} will never be stored. This cannot be undone.`;
    confirm(`Discard the messages of ${topic}?`, "Discard messages", text, () => resolve("DISCARD", topic));
  }

  function messageCells(message, count, explanation = message.error) {
    const latest = `latest: ${age(toMs(message.last_time, unitsPerMs))}, from ${message.sender}`;
    return [
      [make("b", {}, message.topic), make("small", {}, `${countOf(count, "message")}; ${latest}`)],
      [make("code", {}, shortened(message.sample)), make("small", {}, explanation)],
    ];
  }

  function waitingCells(message) {
    const { topic, waiting } = message;
    const dropped = message.messages - waiting;
    const hasNewRule = message.rule && message.error.includes(NO_RULE);
    return [
      ...messageCells(message, waiting, hasNewRule ? `ready for a replay under the rule ${message.rule}` : undefined),
      [
        ...ruleButtons(message),
        " ",
        button("Replay", () => resolve("REPLAY", topic)),
        " ",
        button("Discard", () => discard(message), { data: { key: topic } }),
        dropped > 0 && make("small", { class: "bad" }, `${countOf(dropped, "other message")} rejected`),
      ],
    ];
  }

  function ruleButtons(message) {
    const rule = rules.find(({ name }) => name === message.rule);
    return [
      button(rule ? "Edit rule" : "Add a rule", () => edit(rule, message)),
      " ",
      rules.length > 0 &&
        button("Ignore", () => edit(rule ?? closestRule(message.topic, rules), undefined, message.topic)),
    ];
  }

  const rejectionCells = (message) => [...messageCells(message, message.messages), ruleButtons(message)];

  function ruleCells(rule) {
    const { database, table_name: table, last_error: error } = rule;
    const sample = rejections.find((message) => message.rule === rule.name);
    const hasMessages = rule.stored || rule.kept || rule.rejected || rule.ignored;
    const link = make("a", { href: linkTo("explore", { database, table }), title: "Chart" }, `${database}.${table}`);
    return [
      [make("b", {}, rule.name), " → ", link, make("small", {}, rule.topic), make("small", {}, rule.options)],
      [
        hasMessages ? `${number(rule.stored)} stored` : "No new message yet",
        rule.empty > 0 && `, ${number(rule.empty)} empty`,
        rule.skipped > 0 && `, ${number(rule.skipped)} skipped`,
        rule.diverted > 0 && `, ${number(rule.diverted)} used columns with a suffix`,
        rule.replaced > 0 && make("span", { class: "warn" }, `, ${number(rule.replaced)} replaced earlier values`),
        rule.kept > 0 && make("span", { class: "bad" }, `, ${number(rule.kept)} kept`),
        rule.rejected > 0 && make("span", { class: "bad" }, `, ${number(rule.rejected)} rejected`),
        error && make("small", {}, `${age(toMs(rule.last_error_time, unitsPerMs))}, ${error}`),
      ],
      [
        button("Edit", () => edit(rule, sample)),
        " ",
        button("Drop", () => drop(rule), { data: { key: rule.name } }),
      ],
    ];
  }

  function draw() {
    const topics = rejections.toSorted((a, b) => a.topic.localeCompare(b.topic)); // rows must stay under the pointer
    const waiting = topics.filter((message) => message.waiting > 0);
    showCard(waitingCard, {
      title: "Waiting for a replay",
      headings: ["Topic", "Latest message", ""],
      items: waiting,
      render: waitingCells,
      footnote: "These messages are kept. Repair the cause and replay them, or discard those that no repair helps.",
    });
    waitingCard.hidden = replayAll.hidden = waiting.length === 0;
    showCard(rejectedCard, {
      title: "Rejected topics",
      headings: ["Topic", "Latest message", ""],
      items: topics.filter((message) => !waiting.includes(message)),
      render: rejectionCells,
      whenEmpty: "None in the last day. Devices can publish to nodes that have enable_mqtt_service=true.",
      footnote: "These messages were dropped in full or in part. A rule stores the ones that follow.",
    });
    showCard(rulesCard, {
      title: "Rules",
      headings: ["Rule and table", "Messages since the nodes started", ""],
      items: rules,
      render: ruleCells,
      footnote: "Messages count when they arrive, and not again when they are replayed.",
      whenEmpty: "None. A rule stores the JSON or plain values of matching topics in a table.",
    });
  }

  async function load(signal) {
    const list = (subject) => records(`SHOW MQTT ${subject}`, ROWS_MAX, signal, SYSTEM_DATABASE);
    [rules, rejections] = await Promise.all([list("RULES"), list("REJECTIONS")]);
    unitsPerMs = await perMs();
    draw();
  }

  function reload() {
    if (rulesCard.isConnected) polling.restart();
  }

  const create = button("New rule", () => edit(null));
  const clients = make("a", { href: "#clients", class: "button" }, "Connected and refused devices");
  const replayAll = Object.assign(button("Replay all", () => resolve("REPLAY", "#")), { hidden: true });
  view.append(make("p", {}, create, " ", clients, " ", replayAll));
  const polling = keepAdminViewCurrent(view, "MQTT rules are for administrators", load, POLL_MS);
  return { leave: polling.stop };
}
