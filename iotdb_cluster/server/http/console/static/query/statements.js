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
  return [...sql.matchAll(TOKEN)].map((match) => ({
    kind: Object.keys(KINDS).find((kind) => match.groups[kind] !== undefined),
    text: match[0],
    at: match.index,
  }));
}

/** Replaces comments, which the node does not accept, with spaces so that offsets are preserved. */
const withoutComments = (text) =>
  tokens(text)
    .map((token) => (token.kind === "comment" ? token.text.replace(/[^\n]/g, " ") : token.text))
    .join("");

// Also matches mistyped statements, whose passwords are just as real.
const PASSWORD = /\b(?:(?:create|alter)\s+user\b|password\b|user\s+(?!like\b)[\w`"]\S*\s+['"])/i;

/** Returns whether the text may contain a password, even in a comment. */
export const hasPassword = (text) => PASSWORD.test(text) || PASSWORD.test(withoutComments(text));

/** Returns whether a statement that returned rows can run again without changing data. */
export const isRepeatable = (sql) =>
  !tokens(sql).some(({ kind, text }) => kind === "word" && /^(?:into|delete|update)$/i.test(text));

/** Splits text at semicolons into [{ sql, at }], without comments and empty statements. */
export function split(script) {
  const text = withoutComments(script);
  const ends = tokens(text)
    .filter((token) => token.text === ";")
    .map((token) => token.at);
  const statements = [];
  let begin = 0;
  for (const end of [...ends, text.length]) {
    const sql = text.slice(begin, end);
    const lead = sql.length - sql.trimStart().length;
    if (sql.trim()) statements.push({ sql: sql.trim(), at: begin + lead });
    begin = end + 1;
  }
  return statements;
}

/** Returns { from, to } of the token that a message such as "line 1:14 mismatched input" refers to, or null. */
export function locateError(message, sql) {
  const match = /\bline (\d+):(\d+)/.exec(message);
  if (!match) return null;
  const before = sql
    .split("\n")
    .slice(0, Number(match[1]) - 1)
    .reduce((sum, line) => sum + line.length + 1, 0);
  const from = Math.min(before + Number(match[2]), sql.length);
  const token = tokens(sql).find((candidate) => candidate.at <= from && from < candidate.at + candidate.text.length);
  return token
    ? { from: token.at, to: token.at + token.text.length }
    : { from: Math.max(0, sql.trimEnd().length - 1), to: sql.length };
}
