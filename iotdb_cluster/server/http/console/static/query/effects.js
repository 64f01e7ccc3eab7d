// Tells what a statement can change. The lists name the harmless forms, so that any other one needs a confirmation.

import { tokens } from "./statements.js";

// These patterns match a statement's outline.
const QUERY = /^(?:explain (?:analyze )?(?:verbose )?)?(?:\(|(?:select|with|from|values|table)\b)/;
const LISTING = /^(?:show|list|count|desc|describe|preview) /;
const SESSION = /^(?:use|set sql_dialect) /;
const HARMLESS = [
  /^create (?!or )/,
  /^(?:grant|comment|flush|kill|clear|verify|replay|load configuration|set storage group|test receiver) /,
  /^refresh (?!.* where )/,
  /^alter table (?:if exists )?\S+ add column /,
  /^alter (?:link|receiver) \S+ (?:pause|resume) $/,
  /^alter alert \S+ (?:mute|resume) /,
];
const BOUNDED = [/^insert /, /^(?:update|delete from|delete devices from) .* where /];
const IMMEDIATE = /^execute\s+immediate\s+(?=')/i; // with other quotes, its effect is unknown
const OTHER_START =
  /^(?:alter|create|deactivate|delete|discard|drop|execute|purge|refresh|revoke|set|share|undo|unset|unshare|update) /;

/**
 * Returns the words of a statement that are outside parentheses, in lower case and each followed by a space. Literals,
 * quoted names and paths become "_", and the contents of parentheses are omitted.
 */
function outlineOf({ sql, database }) {
  let depth = 0;
  let outline = "";
  for (const { kind, text } of tokens(sql, database !== undefined)) {
    if (text === ")") depth -= 1;
    if (depth <= 0) {
      if (kind === "word" || kind === "number") outline += text.toLowerCase();
      else if (kind === "text" || kind === "name") outline += " _ ";
      else if (kind === "comment" || !text.trim()) outline += " ";
      else outline += "(),=".includes(text) ? ` ${text} ` : text;
    }
    if (text === "(") depth += 1;
  }
  const words = outline.trim().split(/\s+/).join(" ");
  return `${words.replaceAll(/ ?\. ?/g, ".").replaceAll(/[^ .]*\.[^ ]*/g, "_")} `;
}

/**
 * Returns the effect of a statement:
 *   "read"      it changes nothing
 *   "session"   it selects a database
 *   "harmless"  it loses no data, even if it runs twice
 *   "bounded"   it changes the rows that it names, and a second run may change them again
 *   "unbounded" it is an UPDATE or DELETE of all rows
 *   "unknown"   anything else, such as DROP
 */
export function effectOf(statement) {
  const rest = statement.sql.replace(IMMEDIATE, "");
  const quoted = rest !== statement.sql && tokens(rest, true)[0].text.slice(1, -1);
  if (quoted) return effectOf({ ...statement, sql: quoted.replaceAll("''", "'") });
  const outline = outlineOf(statement);
  if (QUERY.test(outline)) return /\binto\b/.test(outline) ? "bounded" : "read";
  if (LISTING.test(outline)) return "read";
  if (SESSION.test(outline)) return "session";
  if (HARMLESS.some((form) => form.test(outline))) return "harmless";
  if (BOUNDED.some((form) => form.test(outline))) return "bounded";
  return /^(?:update|delete from|delete devices from) /.test(outline) ? "unbounded" : "unknown";
}

export const isWrite = (statement) => !["read", "session"].includes(effectOf(statement));

/** Returns whether a text begins like a statement, unlike the rest of one that a stray semicolon has cut off. */
export function beginsStatement(statement) {
  const outline = outlineOf(statement);
  return !outline.startsWith("(") && (effectOf(statement) !== "unknown" || OTHER_START.test(outline));
}
