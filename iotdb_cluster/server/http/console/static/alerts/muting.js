// Lists and ends the mutes of an alert, and asks for a new one.
//
// A mute is { tags, until }. `tags` has [position, values] for each tag that it tests, and `until` is in ms.

import { labeled, openForm, textInput } from "../dialog.js";
import { dropDown, make, note } from "../dom.js";
import { formatSecond } from "../formats.js";
import { SYSTEM_DATABASE, hasAnyOf } from "../schema/tables.js";
import { executeUpdate } from "../server.js";
import { deviceName, sqlName } from "./episodes.js";

const DURATIONS = Object.entries({
  "30m": "30 minutes",
  "2h": "2 hours",
  "8h": "8 hours",
  "1d": "1 day",
  "7d": "7 days",
});
const DEFAULT_DURATION = "2h";
const EFFECT = "New episodes are recorded, but send no message. The end of one that was reported is still sent.";

/** Returns whether the user can mute the device of an episode. The statement cannot test for a missing tag. */
export const canMute = ({ alert, values }) => alert.may_alter && values.length > 0 && !values.includes(null);

export const mutesOf = (alert) => JSON.parse(alert.mutes ?? "[]");

const devicesText = (alert, tags) =>
  tags.map(([position, values]) => `${alert.tags[position]} ${values.join(" or ")}`).join(", ") || "all devices";

export const muteText = (alert, { tags, until }) => `${devicesText(alert, tags)}: muted until ${formatSecond(until)}`;

/** Returns the time in ms until which the device of an episode is muted, or 0. */
export function mutedUntil({ alert, values }) {
  const covers = ({ tags }) => tags.every(([position, listed]) => listed.includes(values[position]));
  const ends = mutesOf(alert).flatMap((mute) => (covers(mute) ? [mute.until] : []));
  return Math.max(0, ...ends);
}

function mute(alert, tags, duration) {
  const tests = tags.map(([position, values]) => hasAnyOf(alert.tags[position], values));
  const devices = tests.length ? ` WHERE ${tests.join(" AND ")}` : "";
  return executeUpdate(`ALTER ALERT ${sqlName(alert)} MUTE FOR ${duration}${devices}`, SYSTEM_DATABASE);
}

/** Ends one mute, by giving it a new end. RESUME would also end the other mutes and retirements of its devices. */
export const unmute = (alert, { tags }) => mute(alert, tags, "1ms");

/** Asks for how long to mute the device of an `episode`, or without one also which devices. Then calls `done()`. */
export function openMuting(alert, episode, done) {
  let duration = DEFAULT_DURATION;
  const inputs = alert.tags.map(() => textInput({ placeholder: "any" }));
  const content = [
    make("p", { class: "soft" }, EFFECT),
    make("div", { class: "inputs" }, !episode && inputs.map((input, position) => labeled(alert.tags[position], input))),
    labeled(
      "For",
      dropDown("For", DURATIONS, duration, (chosen) => (duration = chosen)),
    ),
  ];
  openForm(`Mute ${episode ? `${deviceName(episode)} in ` : ""}${alert.table_name}`, "Mute", content, async () => {
    const values = episode?.values ?? inputs.map(({ value }) => value || null);
    const tags = values.flatMap((value, position) => (value === null ? [] : [[position, [value]]]));
    await mute(alert, tags, duration);
    note(`Muted ${devicesText(alert, tags)} in ${alert.table_name}.`);
    done();
  });
}
