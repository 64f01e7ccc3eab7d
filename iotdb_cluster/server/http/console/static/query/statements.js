// Splits SQL into tokens and statements, and locates the position that an error message names.

import { SYSTEM_DATABASE } from "../schema/tables.js";

const USE = /^use\s+(?:database\s+)?(?:"((?:""|[^"])+)"|`([^`]+)`|([^\s"`]+))$/i;
const KINDS = {
  comment: /--[^\n]*|\/\*[^]*?(?:\*\/|$)/,
  text: /'(?:\\[^]|[^'\\])*'?|"(?:\\[^]|[^"\\])*"?/,
  name: /`(?:``|[^`])*`?/,
  number: /\b\d(?:[\w.:+]|-(?!-))*/,
  word: /[A-Za-z_]\w*/,
  other: /[^]/,
};
// Strings of the table model have no backslash escapes, and its names may also be in double quotes.
const TABLE_KINDS = {
  ...KINDS,
  text: /'(?:''|[^'])*'?/,
  name: /"(?:""|[^"])*"?|`(?:``|[^`])*`?/,
  word: /[\p{L}_][\p{L}\d_]*/u,
};
const [TREE_TOKEN, TABLE_TOKEN] = [KINDS, TABLE_KINDS].map(
  (kinds) =>
    new RegExp(
      Object.entries(kinds)
        .map(([kind, { source }]) => `(?<${kind}>${source})`)
        .join("|"),
      "gu",
    ),
);

/** Splits SQL of the tree or of tables into [{ kind, text, at }]. Keywords have the kind "word". */
export function tokens(sql, ofTables = false) {
  return [...sql.matchAll(ofTables ? TABLE_TOKEN : TREE_TOKEN)].map((match) => ({
    kind: Object.keys(KINDS).find((kind) => match.groups[kind] !== undefined),
    text: match[0],
    at: match.index,
  }));
}

/** Replaces comments, except the hints of table queries, with spaces so that offsets are preserved. */
const withoutComments = (sql, ofTables) =>
  tokens(sql, ofTables)
    .map(({ kind, text }) =>
      kind === "comment" && !(ofTables && text.startsWith("/*+")) ? text.replace(/[^\n]/g, " ") : text,
    )
    .join("");

// Also matches mistyped statements, whose passwords are just as real.
const PASSWORD =
  /\b(?:(?:create|alter)\s+user\b|password\b|user\s+(?!like\b)[\w`"]\S*\s+['"]|(?:create|alter)\s+link\b[^;]*['"])/i;
const SECRET = /\b(?:(?:create|alter|replace)\s+receiver\b[^;]*['"]|url\s*['"]|isk1_)/i; // a receiver's URL, or a token

/** Returns whether the text may contain a password, even in a comment. */
export const hasPassword = (text) =>
  [text, withoutComments(text)].some((form) => PASSWORD.test(form) || SECRET.test(form));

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
  const text = withoutComments(script, database !== undefined);
  const ends = tokens(text, database !== undefined)
    .filter((token) => token.text === ";")
    .map((token) => token.at);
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
