// Each user's statement history in this browser. Statements that may contain a password are not stored.

import { user } from "../server.js";
import { timeZone } from "../zone.js";
import { hasPassword, isPlainDataStatement } from "./statements.js";

const HISTORY_MAX = 100;
const key = () => `iotdb.history.${user()}`;

/** Returns the stored statements as { sql, database, zone }, newest first. Those of earlier releases have less. */
export const loadHistory = () =>
  JSON.parse(localStorage.getItem(key()) ?? "[]").map((entry) => (typeof entry === "string" ? { sql: entry } : entry));

/** Returns whether a statement can be kept before it has succeeded. Any other may have a mistyped password. */
export const isSafeIfFailed = (statement) => isPlainDataStatement(statement) || /^use\s+\S+$/i.test(statement.sql);

/** Returns whether statements can be written to the URL, which the browser's own history keeps. */
export function canBeShared(statements) {
  const succeeded = new Set(loadHistory().map(({ sql }) => sql));
  return statements.every((statement) => isSafeIfFailed(statement) || succeeded.has(statement.sql));
}

export function addToHistory({ sql, database }) {
  if (hasPassword(sql)) return;
  const others = loadHistory().filter((entry) => entry.sql !== sql || entry.database !== database);
  const all = [{ sql, database, zone: timeZone() }, ...others].slice(0, HISTORY_MAX);
  localStorage.setItem(key(), JSON.stringify(all));
}

export const clearHistory = () => localStorage.removeItem(key());
