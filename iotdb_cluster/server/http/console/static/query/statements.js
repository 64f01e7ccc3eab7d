// Splits SQL into tokens and statements, and locates the position that an error message names.

import { SYSTEM_DATABASE } from "../schema/tables.js";
import * as rules from "./lexical_rules.js";

const USE = /^use\s+(?:database\s+)?(?:"((?:""|[^"])+)"|`([^`]+)`|([^\s"`]+))$/i;
const HEAD_CHARS_MAX = 80;
const NUMBER = /\b\d(?:[\w.:+]|-(?!-))*/;
const TREE_KINDS = { text: rules.TREE_STRING, name: rules.TREE_NAME, number: NUMBER, word: /[A-Za-z_]\w*/ };
const TABLE_KINDS = { text: rules.TABLE_STRING, name: rules.TABLE_NAME, number: NUMBER, word: /[\p{L}_][\p{L}\d_]*/u };
const KINDS = ["comment", ...Object.keys(TABLE_KINDS), "other"];
const anyOf = (kinds) =>
  new RegExp(
    Object.entries({ ...kinds, other: /[^]/ })
      .map(([kind, { source }]) => `(?<${kind}>${source})`)
      .join("|"),
    "uy",
  );
const TREE_TOKEN = anyOf(TREE_KINDS);
const TABLE_TOKEN = anyOf({ comment: rules.COMMENT, ...TABLE_KINDS });

function matchAt(pattern, text, at) {
  pattern.lastIndex = at;
  return pattern.exec(text);
}

/** Splits SQL of the tree or of tables into [{ kind, text, at }]. Keywords have the kind "word". */
export function tokens(sql, ofTables = false) {
  const all = [];
  // In the tree, what a token is depends on the beginning of its statement and of its line.
  let head = "";
  let isTableStatement = ofTables;
  let isQuery = false;
  let lineHasToken = false;
  for (let at = 0; at < sql.length; ) {
    const laterComment = isQuery ? rules.TREE_COMMENT_IN_QUERY : rules.TREE_COMMENT;
    const usesTableRules =
      isTableStatement || matchAt(lineHasToken ? laterComment : rules.TREE_COMMENT_AT_START, sql, at);
    const { 0: text, groups } = matchAt(usesTableRules ? TABLE_TOKEN : TREE_TOKEN, sql, at);
    const kind = KINDS.find((candidate) => groups[candidate] !== undefined);
    all.push({ kind, text, at });
    at += text.length;
    if (ofTables) continue;

    const isBlank = kind === "comment" || !text.trim();
    lineHasToken = isBlank ? lineHasToken && !/[\r\n]/.test(text) : text !== ";";
    if (text === ";") {
      head = "";
      isTableStatement = isQuery = false;
    } else if (head.length < HEAD_CHARS_MAX && !isTableStatement) {
      head = isBlank ? `${head.trimEnd()} ` : head + text;
      isTableStatement = rules.TABLE_STATEMENT_IN_TREE.test(head);
    }
    isQuery ||= kind === "word" && text.toUpperCase() === "SELECT";
  }
  return all;
}

/** Returns whether a token is a comment without an end, which may have swallowed a WHERE. */
export const isOpenComment = ({ kind, text }) => kind === "comment" && !rules.CLOSED_COMMENT.test(text);

/** Returns a token's text, or spaces that preserve offsets for a comment that the server need not see. */
function uncommented(token, ofTables) {
  const isKept = token.kind !== "comment" || isOpenComment(token) || (ofTables && token.text.startsWith("/*+"));
  return isKept ? token.text : token.text.replace(/[^\n]/g, " ");
}

const withoutComments = (sql, ofTables) =>
  tokens(sql, ofTables)
    .map((token) => uncommented(token, ofTables))
    .join("");

// Also matches mistyped statements, whose passwords are just as real. A receiver's URL and a token count too.
const QUOTE = rules.STRING_OPENING.source;
const PASSWORD = new RegExp(
  String.raw`\b(?:(?:create|alter)\s+user\b|password\b|user\s+(?!like\b)[\w\x60"]\S*\s+${QUOTE}|isk1_` +
    String.raw`|(?:create|alter|replace)\s+(?:link|receiver)\b[^;]*${QUOTE}|url\s*${QUOTE})`,
  "i",
);

/** Returns whether a statement evidently has no password, although it may be mistyped in any way. */
export function isPlainDataStatement({ sql }) {
  const outline = tokens(sql, true).map(({ kind, text }) => (kind === "text" || kind === "name" ? "'" : text));
  return rules.DATA_STATEMENT.test(sql) && !rules.MISPLACED_QUOTE.test(outline.join(""));
}

/** Returns whether the text may contain a password, even in a comment. */
export const hasPassword = (text) =>
  [text, withoutComments(text, true)].some((form) => PASSWORD.test(form));

/** Returns the database that is selected after a statement. Undefined selects the tree. */
export function databaseAfter({ sql, database }) {
  const model = /^set\s+sql_dialect\s*=\s*(tree|table)$/i.exec(sql)?.[1].toLowerCase();
  if (model) return model === "tree" ? undefined : (database ?? SYSTEM_DATABASE);
  return USE.exec(sql)?.slice(1).join("").replaceAll('""', '"').toLowerCase() ?? database;
}

/**
 * Splits a script at semicolons into [{ sql, at, end, database }], without comments and empty statements. The script
 * starts in `database`, at the position `offset` of the editor. `end` is the position after the semicolon, if any.
 */
export function split(script, database, offset) {
  const ofTables = database !== undefined;
  const all = tokens(script, ofTables);
  const text = all.map((token) => uncommented(token, ofTables)).join("");
  const ends = all.filter((token) => token.text === ";").map((token) => token.at);
  const statements = [];
  let begin = 0;
  for (const end of [...ends, text.length]) {
    const part = text.slice(begin, end);
    const sql = part.trim();
    const at = offset + end - part.trimStart().length;
    const next = databaseAfter({ sql, database });
    if (sql)
      statements.push({
        sql,
        at,
        end: offset + Math.min(end + 1, text.length),
        database: USE.test(sql) ? next : database,
      });
    begin = end + 1;
    if (next !== database) return [...statements, ...split(script.slice(begin), next, offset + begin)];
  }
  return statements;
}

/** Returns { from, to } of the token that a message such as "line 1:14 mismatched input" refers to, or null. */
export function locateError(message, { sql, database }) {
  const match = /\bline (\d+):(\d+)/.exec(message);
  if (!match) return null;
  const before = sql
    .split("\n")
    .slice(0, Number(match[1]) - 1)
    .reduce((sum, line) => sum + line.length + 1, 0);
  const from = Math.min(before + Number(match[2]), sql.length);
  const token = tokens(sql, database !== undefined).find(
    (candidate) => candidate.at <= from && from < candidate.at + candidate.text.length,
  );
  return token
    ? { from: token.at, to: token.at + token.text.length }
    : { from: Math.max(0, sql.trimEnd().length - 1), to: sql.length };
}
