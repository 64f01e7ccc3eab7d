// Suggests a rule for a rejected message. A draft has the text of each input of the rule's form.

// The topics of common senders, each with its table and options. They follow the recipes in docs/mqtt.md.
const ZIGBEE_ROUTINE = ["availability", "set/#", "get/#"].flatMap((end) => [`+/${end}`, `+/+/${end}`]);
const SENDERS = [
  ["tele/{device}/SENSOR", "tasmota", { ignore: "tele/+/+, stat/#, cmnd/#, tasmota/discovery/#" }],
  [
    "shellies/{device}/{part}/{channel}/{field#}",
    "shellies",
    { ignore: "shellies/announce, shellies/+/announce, shellies/+/online" },
  ],
  ["{device}/events/rpc", "shelly", { time: "params.ts", fields: "params", ignore: "+/online" }],
  [
    "zigbee2mqtt/{device#}",
    "zigbee",
    { ignore: ["bridge/#", ...ZIGBEE_ROUTINE].map((end) => `zigbee2mqtt/${end}`).join(", ") },
  ],
  ["{device}/sensor/{field}/state", "esphome", { ignore: "+/status, +/debug" }],
  [
    "N/{portal}/{service}/{instance}/{field#}",
    "victron",
    { fields: "value", ignore: "N/+/settings/#, N/+/+, R/#, W/#", max_columns: "1000" },
  ],
  [
    "application/+/device/{device}/event/up",
    "chirpstack",
    { time: "time", fields: "object", ignore: "application/+/device/#" },
  ],
  [
    "v3/+/devices/{device}/up",
    "uplinks",
    { time: "received_at", fields: "uplink_message.decoded_payload", ignore: "v3/+/devices/#" },
  ],
];
const TIME_KEY = /^(?:t|ts|time|datetime|received_at|.*timestamp)$/i;
const ABSOLUTE_TIME = /^(?:\d{10}(?:\d{3})*(?:\.\d+)?|\d{4}-\d\d-\d\d.*(?:Z|[+-]\d\d:?\d\d))$/; // needs no unit or zone
const IDENTITY_KEY = /^(?:n|key|tag|signal|sensor|metric|channel|address|.*name|(?:.*_|node|tag|device|sensor)?id)$/i;
// The last words of a key that names a device, the most certain first. tables/mqtt/overlaps.py knows the same words.
const DEVICE_KEYS = [
  /(?:^|_)(?:(?:dev|device|node|sensor|client|meter|machine)_?(?:id|eui|name)|serial(?:_?(?:no|number))?|sn|mac|imei)$/,
  /(?:^|_)(?:device|node|sensor|meter|machine|station|asset|host|hostname)$/,
  /(?:^|_)(?:(?:tag)?(?:id|eui|name)|uid|addr|address|signal|metric|tag|key)$/,
];
const MESSAGE_KEY = /(?:^|_)(?:msg|message|event|packet|request|trace|correlation|deduplication)_id$/;
const TAG_GROUP = /(?:^|\.)(?:tags|labels)\.[^.]+$/i; // as in the JSON of Telegraf and OpenTSDB
const STRENGTH_KEY = /(?:^|_)signal$/; // with a number, it is the strength of a radio signal
const UUID = /^[0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12}$/i;
const NESTING_MAX = 8;

function matches(pattern, topic) {
  const expression = pattern.replace(/\/\{\w+#\}$/, "(?:/.*)?").replace(/\{\w+\}|\+/g, "[^/]*");
  return new RegExp(`^${expression}$`).test(topic);
}

const isObject = (value) => typeof value === "object" && value !== null && !Array.isArray(value);
const isScalar = (value) => typeof value !== "object";
const isListOfObjects = (value) => Array.isArray(value) && value.length > 0 && value.every(isObject);

function parsed(sample) {
  try {
    return JSON.parse(sample);
  } catch {
    return undefined; // a bare text, or a sample that was cut off
  }
}

/** Returns a sample that was cut off inside a list without its last item, so that it is valid JSON again. */
export function completed(sample) {
  if (parsed(sample) !== undefined) return sample;
  const lastBorder = [...sample.matchAll(/\}\s*,\s*\{/g)].at(-1);
  if (!lastBorder) return sample;
  const start = sample.slice(0, lastBorder.index + 1);
  const endings = ["]", "]}", "]}}", "]}]", "]}]}"];
  return endings.map((ending) => start + ending).find((text) => parsed(text) !== undefined) ?? sample;
}

/** Returns the paths of an object's values. Lists count as values. */
const entriesOf = (object, prefix, depth = 1) =>
  Object.entries(object).flatMap(([key, value]) =>
    isObject(value) && depth < NESTING_MAX ? entriesOf(value, `${prefix}${key}.`, depth + 1) : [[prefix + key, value]],
  );

const lastKey = (path) => path.split(".").at(-1);
const isTime = ([path, value]) => TIME_KEY.test(lastKey(path)) && isScalar(value) && ABSOLUTE_TIME.test(value);

/** Returns the path of the device's name. Without it as a tag, devices that share a topic would share their rows. */
function deviceOf(entries, hasTopicTags) {
  const wordsOf = (path) => path.replace(/(?<=[a-z0-9])(?=[A-Z])|[-. ]/g, "_").toLowerCase();
  // A bare `id` often names or counts the messages, and would then make a device of each.
  const isSequence = (value) => UUID.test(value) || (hasTopicTags && Number.isInteger(value));
  const isMessageId = ([path, value]) => MESSAGE_KEY.test(wordsOf(path)) || (path === "id" && isSequence(value));
  const isNumber = ([path, value]) => Number.isInteger(value) && value >= 0 && !STRENGTH_KEY.test(wordsOf(path));
  const isName = (entry) => (typeof entry[1] === "string" && entry[1] !== "") || isNumber(entry);
  const names = entries.filter((entry) => isName(entry) && !isMessageId(entry) && !isTime(entry));
  const paths = names.map(([path]) => path);
  return DEVICE_KEYS.map((expression) => paths.find((path) => expression.test(wordsOf(path)))).find(Boolean);
}

/** Returns the paths that the sender calls tags, and that of their measurement, unless the topic has them. */
function declaredTags(entries, levels) {
  const groups = entries.filter(([path]) => TAG_GROUP.test(path)).map(([path]) => path.replace(/\w+\.[^.]+$/, ""));
  const names = new Set(groups.flatMap((group) => [`${group}name`, `${group}metric`]));
  const declared = entries.filter(([path, value]) => (TAG_GROUP.test(path) || names.has(path)) && isScalar(value));
  return declared.filter(([, value]) => !levels.includes(`${value}`)).map(([path]) => path);
}

/** Returns the path that tells the items of a list apart, by its name or else by its distinct texts. */
function identityOf(items, prefix) {
  const records = items.map((item) => new Map(entriesOf(item, prefix)));
  const valuesAt = (path) => records.map((record) => record.get(path) ?? null);
  const paths = [...records[0]].filter((entry) => !isTime(entry)).map(([path]) => path);
  const named = paths.filter((path) => IDENTITY_KEY.test(lastKey(path)) && valuesAt(path).every(isScalar));
  const isDistinct = (path) => items.length > 1 && new Set(valuesAt(path)).size === items.length;
  const isText = (path) => valuesAt(path).every((value) => typeof value === "string" && Number.isNaN(Number(value)));
  return named.find(isDistinct) ?? named[0] ?? paths.find((path) => isText(path) && isDistinct(path));
}

/**
 * Returns the options for a payload. Each item of a list gets a row, because its position may change.
 * `levels` are those of the topic that become tags, and `names` their names.
 */
function optionsOf(payload, levels, names) {
  let [items, list, outside] = [[payload].flat().filter(isObject), "", []];
  if (!items.length) return {};
  let tags = Array.isArray(payload) ? [identityOf(items, "")] : [];
  for (;;) {
    const entries = entriesOf(items[0], list && `${list}.`);
    const inner = entries.find(([, value]) => isListOfObjects(value));
    const identity = inner && identityOf(inner[1], `${inner[0]}.`);
    if (!inner || !(identity || entriesOf(inner[1][0], "").some(isTime))) {
      // A name that the topic has too is a tag already, and a payload's only value is its reading.
      const candidates = list ? outside : entries;
      const isOnlyValue = !list && entries.filter((entry) => !isTime(entry)).length < 2;
      const device = isOnlyValue ? undefined : deviceOf(candidates, levels.length > 0);
      const isInTopic = levels.includes(`${new Map(candidates).get(device)}`);
      const itemEntries = items.flatMap((item) => entriesOf(item, list && `${list}.`));
      const declared = declaredTags([...outside, ...itemEntries], levels);
      tags = [...new Set([!isInTopic && device, ...tags, ...declared].filter(Boolean))];
      const hasOtherValues = outside.some((entry) => !isTime(entry) && !tags.includes(entry[0]));
      const isUnique = (path) => tags.filter((other) => lastKey(other) === lastKey(path)).length === 1;
      const withAlias = (path) => {
        const name = isUnique(path) ? lastKey(path) : path;
        if (names.includes(name.toLowerCase())) return `${path} AS ${name}_name`;
        return name === path ? path : `${path} AS ${name}`;
      };
      const [time] = [...entries, ...outside].find(isTime) ?? [];
      return { list, time, tags: tags.map(withAlias).join(", "), fields: hasOtherValues ? "" : list };
    }
    outside = [...entries.filter((entry) => entry !== inner), ...outside];
    [list, items] = inner;
    tags.push(identity);
  }
}

/** Keeps the first level of a topic. The others become tags, so that no two devices share their rows. */
function guess(topic, sample) {
  const levels = topic.split("/");
  const first = Math.max(0, levels.findIndex(Boolean));
  const payload = parsed(sample);
  const lastNames = [payload].flat().some(isObject) ? ["device"] : ["field#", "device"];
  const pattern = levels.map((level, index) =>
    index <= first ? level : `{${lastNames[levels.length - 1 - index] ?? `level${index + 1}`}}`,
  );
  const table = levels[first].toLowerCase().replace(/[^\p{L}\p{N}]+/gu, "_") || "readings";
  const names = pattern.slice(first + 1).map((level) => level.slice(1, -1));
  return [pattern.join("/"), table, optionsOf(payload, levels.slice(first + 1), names)];
}

/** Returns the rule whose pattern has most in common with a topic, as the one that should ignore it. */
export function closestRule(topic, rules) {
  const levels = topic.split("/");
  const score = (rule) => rule.topic.split("/").filter((level, index) => level === levels[index]).length;
  return rules.reduce((best, rule) => (score(rule) > score(best) ? rule : best));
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
