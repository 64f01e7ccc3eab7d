// Suggests a rule for a rejected message. A draft has the text of each input of the rule's form.

// The topics of common senders, each with its table and options.
const SENDERS = [
  ["tele/{device}/SENSOR", "tasmota"],
  ["shellies/{device}/relay/{channel}/{field}", "relays"],
  ["{device}/events/rpc", "shelly", { time: "params.ts", fields: "params" }],
  ["zigbee2mqtt/{device}", "zigbee"],
  ["{device}/sensor/{field}/state", "esphome"],
  ["application/+/device/{device}/event/up", "chirpstack", { time: "time", fields: "object" }],
  ["v3/+/devices/{device}/up", "uplinks", { time: "received_at", fields: "uplink_message.decoded_payload" }],
];
const TIME_KEY = /^(?:time|timestamp|ts|datetime|received_at)$/i;
const ABSOLUTE_TIME = /^(?:\d{10}(?:\d{3})*(?:\.\d+)?|\d{4}-\d\d-\d\d.*(?:Z|[+-]\d\d:?\d\d))$/; // needs no unit or zone

const matches = (pattern, topic) => new RegExp(`^${pattern.replace(/\{\w+\}|\+/g, "[^/]*")}$`).test(topic);

function parseObject(sample) {
  try {
    const [value] = [JSON.parse(sample)].flat();
    return typeof value === "object" ? value : null;
  } catch {
    return null; // a bare text
  }
}

/** Keeps the first level of a topic. The others become tags, so that no two devices share their rows. */
function guess(topic, sample) {
  const levels = topic.split("/");
  const first = Math.max(0, levels.findIndex(Boolean));
  const payload = parseObject(sample);
  const lastNames = payload ? ["device"] : ["field", "device"];
  const pattern = levels.map((level, index) =>
    index <= first ? level : `{${lastNames[levels.length - 1 - index] ?? `level${index + 1}`}}`,
  );
  const isTime = ([key, value]) => TIME_KEY.test(key) && typeof value !== "object" && ABSOLUTE_TIME.test(value);
  const [time] = Object.entries(payload ?? {}).find(isTime) ?? [];
  return [pattern.join("/"), levels[first].toLowerCase().replace(/[^\p{L}\p{N}]+/gu, "_") || "readings", { time }];
}

/** Returns the draft of a new rule for a message. Its name differs from those of the existing `rules`. */
export function suggestRule({ topic, sample }, rules) {
  const [pattern, table, options] = SENDERS.find(([known]) => matches(known, topic)) ?? guess(topic, sample);
  let name = table;
  for (let number = 2; rules.some((rule) => rule.name === name); number++) name = `${table}_${number}`;
  return { name, pattern, database: rules[0]?.database ?? "devices", table: name, ...options };
}

/** Returns the draft of a row of SHOW MQTT RULES. */
export function draftOf({ name, topic, database, table_name: table, options }) {
  const pairs = [...options.matchAll(/(\w+)='((?:[^']|'')*)'/g)];
  const values = pairs.map(([, option, value]) => [option, value.replaceAll("''", "'")]);
  return { name, pattern: topic, database, table, ...Object.fromEntries(values) };
}
