// Each user's statement history in this browser. Statements that contain a password are not stored.

import { user } from "../server.js";
import { hasPassword } from "./statements.js";

const HISTORY_MAX = 100;
const key = () => `iotdb.history.${user()}`;

/** Returns the stored statements, newest first. */
export const loadHistory = () => JSON.parse(localStorage.getItem(key()) ?? "[]");

export function addToHistory(sql) {
  if (hasPassword(sql)) return;
  const all = [sql, ...loadHistory().filter((entry) => entry !== sql)].slice(0, HISTORY_MAX);
  localStorage.setItem(key(), JSON.stringify(all));
}

export const clearHistory = () => localStorage.removeItem(key());
