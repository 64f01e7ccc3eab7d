// The time zone in which this tab shows times, and in which the node reads its statements.
//
// A "wall time" is a local date and time, as the ms that it would be in UTC. The browser's zone is only the default.

const STORED_ZONE = "iotdb.zone";
const DAY_MS = 86_400_000;
const DATE_MS_MAX = 8.64e15; // the range of Date

const offsetFormatOf = (name) => new Intl.DateTimeFormat("en-US", { timeZone: name, timeZoneName: "longOffset" });

/** Returns whether the browser has the rules of a zone. */
export function isZone(name) {
  try {
    return Boolean(name && offsetFormatOf(name));
  } catch (error) {
    if (error instanceof RangeError) return false;
    throw error;
  }
}

export const BROWSER_ZONE = [Intl.DateTimeFormat().resolvedOptions().timeZone, "UTC"].find(isZone);

// Read only once, so that a choice in another tab cannot change the meaning of the times on this one.
let zone = [globalThis.window?.localStorage.getItem(STORED_ZONE), BROWSER_ZONE].find(isZone);
let offsetFormat = offsetFormatOf(zone);

export const timeZone = () => zone;

/** Switches this tab to a zone. */
export function useZone(name) {
  offsetFormat = offsetFormatOf(name);
  zone = name;
}

/** Makes the current zone the default of new tabs. */
export const rememberZone = () => localStorage.setItem(STORED_ZONE, zone);

/** Returns the ms by which the zone is ahead of UTC at a time. */
export function offsetAt(ms) {
  if (!(Math.abs(ms) <= DATE_MS_MAX)) return 0;
  const match = /GMT([+−-])(\d\d):(\d\d)(?::(\d\d))?/.exec(offsetFormat.format(ms));
  if (!match) return 0; // plain "GMT"
  const [hours, minutes, seconds] = match.slice(2).map((digits) => Number(digits ?? 0));
  return (match[1] === "+" ? 1000 : -1000) * (hours * 3600 + minutes * 60 + seconds);
}

/** Returns a Date whose UTC fields are the zone's date and time at `ms`. */
export const wallClock = (ms) => new Date(ms + offsetAt(ms));

/** Returns the times at which clocks show a wall time, in order: two if it is repeated, and none if it is skipped. */
export function occurrencesOf(wall) {
  const offsets = new Set([offsetAt(wall - DAY_MS), offsetAt(wall + DAY_MS)]);
  return [...offsets].filter((offset) => offsetAt(wall - offset) === offset).map((offset) => wall - offset);
}

/** Converts a wall time to its first occurrence, or with -1 its last. A skipped time moves forward with the clocks. */
export const fromWall = (wall, occurrence = 0) => occurrencesOf(wall).at(occurrence) ?? wall - offsetAt(wall - DAY_MS);

/** Converts a local time such as 2026-12-24T18:30 like `fromWall`. Returns NaN if it is invalid. */
export const parseLocal = (text, occurrence = 0) => fromWall(Date.parse(`${text}Z`), occurrence);
