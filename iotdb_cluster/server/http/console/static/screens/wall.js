// The page that a screen's link opens. It has no login, and needs nobody to keep it running.

import { button, empty, fill, make } from "../dom.js";
import { formatSecond } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { DENIED, screenDefinition, useToken } from "../server.js";
import { timeZone } from "../zone.js";
import { Board, POLL_MS } from "./board.js";

const UNAUTHORIZED = 401;
const FORBIDDEN = 403;
const REFUSED_POLL_MS = 60_000; // a paused link can be resumed, and a restore can bring one back
const LIVE_MS_MAX = 2 * POLL_MS; // by which the slowest chart may be behind
const REVOKED = [
  "This link no longer opens a screen",
  "It was revoked or replaced, or is incomplete. Ask the screen's owner for a new link.",
];
const PAUSED = [
  "This screen is paused",
  "The cluster was restored from a backup. The screen returns within a minute once its owner resumes the link.",
];

/** Returns REVOKED or PAUSED for an error that refuses the token, and otherwise null. */
function refusalOf({ status, code }) {
  if (status === UNAUTHORIZED) return REVOKED;
  return status === FORBIDDEN && code === DENIED ? PAUSED : null;
}

export function showWall(view, token) {
  useToken(token);
  const board = new Board();
  const [title, updated] = [make("h1"), make("span", { class: "soft" })];
  const theme = button("Toggle dark mode", () => window.switchTheme(), { symbol: "moon", bare: true, class: "quiet" });
  const heading = make("div", { class: "heading", hidden: true }, title, updated, theme);
  const absence = make("div", { class: "absence", role: "alert" });
  view.className = "board wall";
  fill(view, heading, absence, board.elements);
  let refusal = null;

  function showRefusal(reason) {
    board.close();
    heading.hidden = true;
    document.title = "No screen · IoTDB";
    const [title, advice] = reason;
    if (reason !== refusal) fill(absence, empty(title, make("p", {}, advice)));
    refusal = reason;
  }

  async function refresh(signal) {
    try {
      const { name, charts } = await screenDefinition(signal);
      refusal = null;
      heading.hidden = false;
      title.textContent = name;
      document.title = `${name} · IoTDB`;
      fill(absence, !charts.length && empty("This screen has no charts"));
      await board.refresh(charts, signal);
      const currentAt = board.currentAt();
      const label = Date.now() - currentAt < LIVE_MS_MAX ? make("span", { class: "live" }, "live") : "as of ";
      fill(updated, label, `${formatSecond(currentAt)}, ${timeZone()}`);
    } catch (error) {
      if (!refusalOf(error)) throw error;
      showRefusal(refusalOf(error));
    }
  }

  keepCurrent(refresh, () => (refusal ? REFUSED_POLL_MS : POLL_MS));
}
