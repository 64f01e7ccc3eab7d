// The Screens view: the list of the user's screens, or one of them with the controls that change and share it.

import { linkTo } from "../address.js";
import { showCard } from "../cluster/data.js";
import { confirm } from "../dialog.js";
import { button, empty, fill, make, note, refill } from "../dom.js";
import { countOf, formatSecond } from "../formats.js";
import { keepCurrent } from "../freshness.js";
import { user } from "../server.js";
import { Board, POLL_MS } from "./board.js";
import { changeCharts, dropScreen, findScreen, listScreens } from "./saved.js";
import { openResuming, openRevoking, openSharing } from "./sharing.js";

const advice = () =>
  make("p", {}, "Open a chart in ", make("a", { href: "#explore" }, "Explore"), ", and choose Add to screen.");

export function showScreens(view, params) {
  let page = null;
  function follow(wanted) {
    page?.close();
    const screen = wanted.has("name") && { name: wanted.get("name"), owner: wanted.get("owner") ?? user() };
    view.classList.toggle("board", Boolean(screen));
    page = screen ? showScreen(view, screen) : showList(view);
  }
  follow(params);
  return { follow, leave: () => page.close() };
}

/** Polls `load`. Returns { restart, stop }; after `stop`, a restart by a dialog that was still busy does nothing. */
function poll(load) {
  let stopPolling = keepCurrent(load, () => POLL_MS);
  function restart() {
    if (!stopPolling) return;
    stopPolling();
    stopPolling = keepCurrent(load, () => POLL_MS);
  }
  function stop() {
    stopPolling?.();
    stopPolling = null;
  }
  return { restart, stop };
}

function controlsOf(screen, changed) {
  const isShared = screen.sharedAt !== null;
  const warning = "Its link stops working. The charted data stays. This cannot be undone.";
  const drop = () => confirm(`Drop ${screen.name}?`, "Drop screen", warning, () => dropScreen(screen).then(changed));
  return make(
    "span",
    { class: "actions" },
    screen.isPaused && button("Resume link", () => openResuming(screen, changed)),
    isShared && button("Revoke link", () => openRevoking(screen, changed)),
    button(isShared ? "New link" : "Share", () => openSharing(screen, changed), { symbol: "link" }),
    button(`Drop ${screen.name}`, drop, { symbol: "close", bare: true, class: "quiet" }),
  );
}

function linkText({ sharedAt, isPaused }) {
  if (isPaused) return "paused by a restore";
  return sharedAt === null ? "not shared" : `shared since ${formatSecond(sharedAt)}`;
}

function showList(view) {
  const card = make("section", { class: "card", hidden: true });
  const purpose = "A screen shows charts, open episodes and reporting devices on a wall, without a login.";
  const none = empty("There are no screens yet", make("p", {}, purpose), advice());
  none.hidden = true;
  fill(view, card, none);
  const cells = (screen) => [
    [
      make("a", { href: linkTo("screens", { name: screen.name, owner: screen.owner }) }, screen.name),
      make("small", {}, countOf(screen.charts.length, "chart")),
    ],
    screen.owner,
    linkText(screen),
    controlsOf(screen, polling.restart),
  ];
  const polling = poll(async (signal) => {
    const screens = await listScreens(signal);
    card.hidden = !screens.length;
    none.hidden = !card.hidden;
    showCard(card, { title: "Screens", headings: ["Screen", "Owner", "Link", ""], items: screens, render: cells });
  });
  return { close: polling.stop };
}

function showScreen(view, wanted) {
  async function remove(chart) {
    try {
      await changeCharts(wanted, (charts) => charts.filter((other) => other !== chart));
      note(["The chart was removed. ", make("a", { href: `#explore?${chart}` }, "Open it in Explore")]);
    } catch (error) {
      note(error.message, true);
    }
    polling.restart();
  }
  const board = new Board((chart) => [
    make("a", { class: "button quiet", href: `#explore?${chart}` }, "Explore"),
    button("Remove chart", () => remove(chart), { symbol: "close", bare: true, class: "quiet" }),
  ]);
  const [heading, absence] = [make("div", { class: "heading" }), make("div", { class: "absence" })];
  fill(view, heading, absence, board.elements);
  const polling = poll(async (signal) => {
    const screen = await findScreen(wanted, signal);
    signal.throwIfAborted();
    const grants = screen?.owner !== user() && `Shown with your grants. Its link has those of ${wanted.owner}.`;
    refill(
      heading,
      make("h1", {}, make("a", { href: "#screens", class: "soft" }, "Screens"), " / ", wanted.name),
      screen && [
        make("span", { class: "soft" }, [linkText(screen), grants].filter(Boolean).join(" · ")),
        controlsOf(screen, polling.restart),
      ],
    );
    const title = screen ? "This screen has no charts" : "This screen does not exist";
    fill(absence, !screen?.charts.length && empty(title, advice()));
    await board.refresh(screen?.charts ?? [], signal);
  });
  return { close: () => (polling.stop(), board.close()) };
}
