// Each user's statement history in this browser. Statements that contain a password are not stored.

import { user } from "../server.js";
import { timeZone } from "../zone.js";
import { hasPassword } from "./statements.js";

const HISTORY_MAX = 100;
const key = () => `iotdb.history.${user()}`;

/** Returns the stored statements as { sql, database, zone }, newest first. Those of earlier releases have less. */
export const loadHistory = () =>
  JSON.parse(localStorage.getItem(key()) ?? "[]").map((entry) => (typeof entry === "string" ? { sql: entry } : entry));

export function addToHistory({ sql, database }) {
  if (hasPassword(sql)) return;
  const others = loadHistory().filter((entry) => entry.sql !== sql || entry.database !== database);
  const all = [{ sql, database, zone: timeZone() }, ...others].slice(0, HISTORY_MAX);
  localStorage.setItem(key(), JSON.stringify(all));
}

export const clearHistory = () => localStorage.removeItem(key());
