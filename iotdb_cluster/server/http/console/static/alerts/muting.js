// The dialog that mutes an alert, for all devices or for that of an episode.

import { labeled, openForm } from "../dialog.js";
import { dropDown, make, note } from "../dom.js";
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

/** Returns whether the user can mute the device of an episode. The statement cannot test for a missing tag. */
export const canMute = ({ alert, values }) => alert.may_alter && values.length > 0 && !values.includes(null);

/** Asks for how long to mute an alert, or only the device of an `episode`. Calls `done()` once it is muted. */
export function openMuting(alert, episode, done) {
  let duration = DEFAULT_DURATION;
  const subject = episode ? `${deviceName(episode)} in ${alert.table_name}` : alert.table_name;
  const tests = episode ? alert.tags.map((tag, index) => hasAnyOf(tag, [episode.values[index]])) : [];
  const content = [
    make("p", { class: "soft" }, "No messages are sent meanwhile. Episodes are still recorded."),
    labeled(
      "For",
      dropDown("For", DURATIONS, duration, (chosen) => (duration = chosen)),
    ),
  ];
  openForm(`Mute ${subject}`, "Mute", content, async () => {
    const devices = tests.length ? ` WHERE ${tests.join(" AND ")}` : "";
    await executeUpdate(`ALTER ALERT ${sqlName(alert)} MUTE FOR ${duration}${devices}`, SYSTEM_DATABASE);
    note(`Muted ${subject}.`);
    done();
  });
}
