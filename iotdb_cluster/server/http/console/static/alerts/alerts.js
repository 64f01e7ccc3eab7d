// The Alerts view: open and recent episodes, the state of each alert, and for the administrator the receivers.

import { linkTo } from "../address.js";
import { showCard } from "../cluster/data.js";
import { confirm } from "../dialog.js";
import { button, empty, fill, make, note } from "../dom.js";
import { DAY } from "../explore/ranges.js";
import { pauseAfter } from "../explore/silent.js";
import { countOf, formatSecond, number, span } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { SYSTEM_DATABASE } from "../schema/tables.js";
import { executeUpdate, isAdministrator, perMs, toTimestamp } from "../server.js";
import {
  EPISODE_HEADINGS,
  IS_OPEN,
  LATE_SECONDS_MIN,
  collectEpisodes,
  episodeCells,
  problemOf,
} from "./episode_list.js";
import { listAlerts, sqlName, withSourceTags, withTags } from "./episodes.js";
import { canMute, muteText, mutedUntil, mutesOf, openMuting, unmute } from "./muting.js";
import { dropReceiver, listReceivers, openReceiverForm, testReceiver } from "./receivers.js";

const EPISODES_PER_ALERT_MAX = 240;
const RECENT_DAYS = 7;
const STATE_STYLES = { CURRENT: "good", READY: "good", FAILING: "bad", PAUSED: "warn" };

const small = (text, kind = "") => text && make("small", { class: kind }, text);
const actions = (...buttons) => make("span", { class: "actions" }, buttons);

export function showAlerts(view) {
  const page = new AlertsPage(view);
  return { leave: () => page.stop() };
}

class AlertsPage {
  cards = Object.fromEntries(
    ["open", "definitions", "recent", "receivers"].map((name) => [
      name,
      make("section", { class: `card ${name}`, hidden: true }),
    ]),
  );

  constructor(view) {
    const advice = ["Chart a field of a table in ", make("a", { href: "#explore" }, "Explore"), ", and choose Alert."];
    this.none = empty("There are no alerts yet", make("p", {}, "An alert reports a wrong reading or a silent device."));
    this.none.append(make("p", {}, advice));
    this.none.hidden = true;
    fill(view, this.none, Object.values(this.cards));
    this.restart();
  }

  restart = () => {
    this.stop?.();
    let tookMs = 0;
    const refresh = async (signal) => {
      const startedAt = Date.now();
      await this.load(signal);
      tookMs = Date.now() - startedAt;
    };
    this.stop = keepCurrent(refresh, () => pauseAfter(tookMs));
  };

  /** Awaits an action, reports its failure, and shows its effect. */
  async run(action) {
    await action.catch((error) => note(error.message, true));
    if (this.none.isConnected) this.restart();
  }

  async load(signal) {
    const alerts = [];
    for (const alert of await listAlerts(signal))
      alerts.push(await withSourceTags(await withTags(alert, signal), signal));
    const since = toTimestamp(Date.now() - RECENT_DAYS * DAY, await perMs());
    const [open, recent, receivers] = await Promise.all([
      collectEpisodes(alerts, IS_OPEN, EPISODES_PER_ALERT_MAX, signal),
      collectEpisodes(alerts, `end_time >= ${since}`, EPISODES_PER_ALERT_MAX, signal),
      isAdministrator() ? listReceivers(signal) : null,
    ]);
    signal.throwIfAborted();
    this.none.hidden = alerts.length > 0;
    for (const card of Object.values(this.cards)) card.hidden = !alerts.length;
    this.cards.receivers.hidden = !receivers;
    this.showEpisodes(open, recent, alerts);
    showCard(this.cards.definitions, {
      title: "Alerts",
      headings: ["Alert", "State", "Notifies", "Open", ""],
      items: alerts,
      render: (alert) => this.alertCells(alert, open.totals.get(alert)),
    });
    if (receivers) this.showReceivers(receivers);
  }

  showEpisodes(open, recent, alerts) {
    const footnote = ({ episodes, total }) =>
      total > episodes.length &&
      `Only the latest ${EPISODES_PER_ALERT_MAX} of each alert are listed. Query it for all.`;
    const mute = (episode) => button("Mute", () => openMuting(episode.alert, episode, this.restart));
    const muting = (episode) => [
      actions(canMute(episode) && mute(episode)),
      mutedUntil(episode) > 0 && small(`muted until ${formatSecond(mutedUntil(episode))}`, "warn"),
    ];
    const areRunning = alerts.every((alert) => !problemOf(alert, open.totals));
    this.cards.open.dataset.state = open.total ? "bad" : areRunning ? "good" : "warn";
    showCard(this.cards.open, {
      title: open.total ? countOf(open.total, "open episode") : "No open episodes",
      headings: [...EPISODE_HEADINGS, ""],
      items: open.episodes,
      render: (episode) => [...episodeCells(episode), muting(episode)],
      whenEmpty: areRunning ? "No device meets the condition of an alert." : "But not every alert could be checked.",
      footnote: footnote(open),
    });
    showCard(this.cards.recent, {
      title: `Episodes that ended in the last ${RECENT_DAYS} days`,
      headings: [...EPISODE_HEADINGS, ""],
      items: recent.episodes,
      render: (episode) => [...episodeCells(episode), ""],
      whenEmpty: "None.",
      footnote: footnote(recent),
    });
  }

  alertCells(alert, openCount) {
    const { source_database: database, source_table: table, field, state, lag_seconds: lag } = alert;
    const name = `${alert.database}.${alert.table_name}`;
    const href = alert.sourceTags && linkTo("explore", { database, table, field: field ?? undefined });
    const execute = (sql) => executeUpdate(sql, SYSTEM_DATABASE);
    const warning = "Its episodes are dropped with it, and no more messages are sent.";
    const muteLine = (mute) =>
      make(
        "div",
        { class: "mute" },
        small(muteText(alert, mute), "warn"),
        alert.may_alter && button("Unmute", () => this.run(unmute(alert, mute))),
      );
    const isPaused = alert.muted?.startsWith("all devices, until the restored");
    const resume = () => this.run(execute(`ALTER ALERT ${sqlName(alert)} RESUME`));
    const drop = () => execute(`DROP ALERT ${sqlName(alert)}`).then(this.restart);
    return [
      [href ? make("a", { href }, name) : name, small([table, alert.condition].filter(Boolean).join(": "))],
      [
        make("span", { class: STATE_STYLES[state] }, state.toLowerCase()),
        lag >= LATE_SECONDS_MIN && small(`${span(Number(lag))} behind`),
        small(alert.last_error),
        alert.unjudged_reason && small(`not watched: ${alert.unjudged_reason}`, "warn"),
      ],
      [
        alert.receivers || make("span", { class: "soft" }, "nobody"),
        isPaused && small("sends nothing, because it was restored", "warn"),
        ...mutesOf(alert).map(muteLine),
        alert.muted?.includes("(retired)") && small("has retired devices: see SHOW ALERTS"),
      ],
      openCount === undefined ? "no access" : number(openCount),
      actions(
        alert.may_alter && isPaused && button("Resume", resume),
        alert.may_alter && button("Mute", () => openMuting(alert, null, this.restart)),
        alert.may_drop &&
          button(`Drop ${name}`, () => confirm(`Drop ${name}?`, "Drop alert", warning, drop), {
            symbol: "close",
            bare: true,
            class: "quiet",
          }),
      ),
    ];
  }

  showReceivers(receivers) {
    const card = this.cards.receivers;
    showCard(card, {
      title: "Receivers",
      headings: ["Receiver", "State", ""],
      items: receivers,
      render: (receiver) => [
        [receiver.Receiver, small(receiver.Address)],
        [make("span", { class: STATE_STYLES[receiver.State] }, receiver.State.toLowerCase()), small(receiver.Error)],
        actions(
          button("Send a test", () => this.run(testReceiver(receiver.Receiver))),
          button("Change URL", () => openReceiverForm(this.restart, receiver.Receiver)),
          button(`Drop ${receiver.Receiver}`, () => dropReceiver(receiver.Receiver, this.restart), {
            symbol: "close",
            bare: true,
            class: "quiet",
          }),
        ),
      ],
      whenEmpty: "A receiver is a webhook, a mailbox or a chat that gets the messages of alerts.",
      action: button("New receiver", () => openReceiverForm(this.restart), { symbol: "add" }),
    });
  }
}
