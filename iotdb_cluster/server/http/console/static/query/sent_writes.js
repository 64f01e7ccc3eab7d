// Remembers when this browser sent each of its latest writes, in all tabs and across reloads. It stores no SQL.

import { tokens } from "./statements.js";

const KEY = "iotdb.writes";
const WRITES_MAX = 1_000;

/** Returns a hash that ignores spaces and the case of words. It omits the database, which a script can change. */
function fingerprintOf({ sql, database }) {
  const words = tokens(sql, database !== undefined).map(({ kind, text }) =>
    kind === "word" ? text.toLowerCase() : text.trim(),
  );
  let hash = 0x811c9dc5; // FNV-1a
  for (const character of words.join("")) hash = Math.imul(hash ^ character.codePointAt(0), 0x01000193);
  return hash;
}

const load = () => new Map(JSON.parse(localStorage.getItem(KEY) ?? "[]"));

/** Returns for each statement the time at which it was last sent, or undefined. */
export function timesSent(statements) {
  const times = load();
  return statements.map((statement) => times.get(fingerprintOf(statement)));
}

/** Records the time at which a statement was last sent, or with undefined that it was not. */
export function setTimeSent(statement, time) {
  const times = load();
  const fingerprint = fingerprintOf(statement);
  times.delete(fingerprint);
  if (time !== undefined) times.set(fingerprint, time);
  localStorage.setItem(KEY, JSON.stringify([...times].slice(-WRITES_MAX)));
}
