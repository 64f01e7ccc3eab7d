// The page that a screen's link opens. It has no login, and needs nobody to keep it running.

import { button, empty, fill, make } from "../dom.js";
import { formatSecond } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { screenDefinition, useToken } from "../server.js";
import { timeZone } from "../zone.js";
import { Board, POLL_MS } from "./board.js";

const UNAUTHORIZED = 401;
const REVOKED_POLL_MS = 60_000; // a restore can bring a link back

export function showWall(view, token) {
  useToken(token);
  const board = new Board();
  const [title, updated] = [make("h1"), make("span", { class: "soft" })];
  const theme = button("Toggle dark mode", () => window.switchTheme(), { symbol: "moon", bare: true, class: "quiet" });
  const heading = make("div", { class: "heading", hidden: true }, title, updated, theme);
  const absence = make("div", { class: "absence", role: "alert" });
  view.className = "board wall";
  fill(view, heading, absence, board.elements);
  let isRevoked = false;

  function showRevoked() {
    board.close();
    heading.hidden = true;
    document.title = "No screen · IoTDB";
    const advice = make(
      "p",
      {},
      "It was revoked or replaced, or is incomplete. Ask the screen's owner for a new link.",
    );
    if (!isRevoked) fill(absence, empty("This link no longer opens a screen", advice));
    isRevoked = true;
  }

  async function refresh(signal) {
    try {
      const { name, charts } = await screenDefinition(signal);
      isRevoked = heading.hidden = false;
      title.textContent = name;
      document.title = `${name} · IoTDB`;
      fill(absence, !charts.length && empty("This screen has no charts"));
      await board.refresh(charts, signal);
      fill(updated, make("span", { class: "live" }, "live"), `${formatSecond(Date.now())}, ${timeZone()}`);
    } catch (error) {
      if (error.status !== UNAUTHORIZED) throw error;
      showRevoked();
    }
  }

  keepCurrent(refresh, () => (isRevoked ? REVOKED_POLL_MS : POLL_MS));
}
