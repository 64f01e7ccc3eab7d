// Splits SQL into tokens and statements, and locates the position that an error message names.

const KINDS = {
  comment: /--[^\n]*|\/\*[^]*?(?:\*\/|$)/,
  text: /'(?:\\[^]|[^'\\])*'?|"(?:\\[^]|[^"\\])*"?/,
  name: /`(?:``|[^`])*`?/,
  number: /\b\d[\w.:+-]*/,
  word: /[A-Za-z_]\w*/,
  other: /[^]/,
};
const TOKEN = new RegExp(
  Object.entries(KINDS)
    .map(([kind, { source }]) => `(?<${kind}>${source})`)
    .join("|"),
  "g",
);

/** Splits SQL into [{ kind, text, at }]. Keywords have the kind "word". */
export function tokens(sql) {
  return [...sql.matchAll(TOKEN)].map((found) => ({
    kind: Object.keys(KINDS).find((kind) => found.groups[kind] !== undefined),
    text: found[0],
    at: found.index,
  }));
}

/** Replaces comments, which the node does not accept, with spaces so that offsets are preserved. */
const withoutComments = (text) =>
  tokens(text)
    .map((one) => (one.kind === "comment" ? one.text.replace(/[^\n]/g, " ") : one.text))
    .join("");

// Also matches mistyped statements, whose passwords are just as real.
const PASSWORD = /\b(?:(?:create|alter)\s+user\b|password\b|user\s+(?!like\b)[\w`"]\S*\s+['"])/i;

/** Returns whether the text may contain a password, even in a comment. */
export const hasPassword = (text) => PASSWORD.test(text) || PASSWORD.test(withoutComments(text));

/** Returns whether a statement that returned rows can run again without changing data. */
export const isRepeatable = (sql) =>
  !tokens(sql).some(({ kind, text }) => kind === "word" && /^(?:into|delete|update)$/i.test(text));

/** Splits text at semicolons into [{ sql, at }], without comments and empty statements. */
export function split(written) {
  const text = withoutComments(written);
  const ends = tokens(text)
    .filter((one) => one.text === ";")
    .map((one) => one.at);
  const found = [];
  let begin = 0;
  for (const end of [...ends, text.length]) {
    const sql = text.slice(begin, end);
    const lead = sql.length - sql.trimStart().length;
    if (sql.trim()) found.push({ sql: sql.trim(), at: begin + lead });
    begin = end + 1;
  }
  return found;
}

/** Returns { from, to } of the token that a message such as "line 1:14 mismatched input" refers to, or null. */
export function placeOf(message, sql) {
  const found = /\bline (\d+):(\d+)/.exec(message);
  if (!found) return null;
  const before = sql
    .split("\n")
    .slice(0, Number(found[1]) - 1)
    .reduce((sum, line) => sum + line.length + 1, 0);
  const from = Math.min(before + Number(found[2]), sql.length);
  const token = tokens(sql).find((one) => one.at <= from && from < one.at + one.text.length);
  return token
    ? { from: token.at, to: token.at + token.text.length }
    : { from: Math.max(0, sql.trimEnd().length - 1), to: sql.length };
}
