// Each user's statement history in this browser. Statements that contain a password are not stored.

import { user } from "../server.js";
import { hasPassword } from "./statements.js";

const HISTORY_MAX = 100;
const key = () => `iotdb.history.${user()}`;

/** Returns the stored statements, newest first. */
export const past = () => JSON.parse(localStorage.getItem(key()) ?? "[]");

export function keep(sql) {
  if (hasPassword(sql)) return;
  const all = [sql, ...past().filter((entry) => entry !== sql)].slice(0, HISTORY_MAX);
  localStorage.setItem(key(), JSON.stringify(all));
}

export const forget = () => localStorage.removeItem(key());
