// Reads and changes the saved screens. A screen is { name, owner, charts, sharedAt, isPaused }, and a chart its
// URL parameters.

import { SYSTEM_DATABASE, quoteName, quoteString } from "../schema/tables.js";
import { executeUpdate, perMs, records, scalar, toMs } from "../server.js";
import { timeZone } from "../zone.js";

const SCREENS_MAX = 10_000;

const sqlName = ({ name, owner }) => `${quoteName(name)} FOR USER ${quoteName(owner)}`;
const execute = (sql) => executeUpdate(sql, SYSTEM_DATABASE);

function define(verb, screen, charts) {
  const list = charts.length ? ` CHARTS (${charts.map(quoteString).join(", ")})` : "";
  return execute(`${verb} SCREEN ${sqlName(screen)}${list}`);
}

/** Returns the user's screens, or all for the administrator. */
export async function listScreens(signal) {
  const [rows, unitsPerMs] = [await records("SHOW SCREENS", SCREENS_MAX, signal, SYSTEM_DATABASE), await perMs()];
  return rows.map((row) => ({
    name: row.Screen,
    owner: row.Owner,
    charts: JSON.parse(row.Charts),
    sharedAt: row.Shared === null ? null : toMs(row.Shared, unitsPerMs),
    isPaused: row.State === "PAUSED",
  }));
}

/** Returns the current definition of a screen, or undefined. */
export const findScreen = async ({ name, owner }, signal) =>
  (await listScreens(signal)).find((screen) => screen.name === name && screen.owner === owner);

export const createScreen = (screen, charts) => define("CREATE", screen, charts);

/** Replaces a screen's charts with `change(charts)`. It reads them first, because another tab may have changed them. */
export async function changeCharts(screen, change) {
  const current = await findScreen(screen);
  if (!current) throw new Error(`the screen ${screen.name} no longer exists`);
  await define("CREATE OR REPLACE", screen, change(current.charts));
}

export const dropScreen = (screen) => execute(`DROP SCREEN ${sqlName(screen)}`);

export const revokeLink = (screen) => execute(`UNSHARE SCREEN ${sqlName(screen)}`);

export const resumeLink = (screen) => execute(`ALTER SCREEN ${sqlName(screen)} RESUME`);

/** Returns a new link to a screen, in this tab's time zone. The previous link stops working. */
export async function createLink(screen) {
  const path = await scalar(`SHARE SCREEN ${sqlName(screen)}`, undefined, SYSTEM_DATABASE);
  const zone = new URLSearchParams({ zone: timeZone() });
  return `${location.origin}${location.pathname}${path.slice(path.indexOf("#"))}&${zone}`;
}
