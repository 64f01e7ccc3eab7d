// Refreshes views, and warns across the page while one of them is out of date or the browser's clock is wrong.

import { empty, fill, make } from "./dom.js";
import { formatSecond, span } from "./formats.js";
import { DENIED, clockOffset, withTimeout } from "./server.js";
import { repeat } from "./ticking.js";

const LATE_MS = 15_000; // after a refresh was due
const CHECK_MS = 1_000;
const CLOCK_OFFSET_MS_MAX = 60_000;

const polls = new Set(); // of { updatedAt, dueAt, startedAt, error }; `startedAt` is null between refreshes

// A page that was hidden gets a moment to catch up, or the warning would flash at each return to it.
const isLate = ({ dueAt, startedAt }) =>
  startedAt !== null && Date.now() > Math.max(dueAt + LATE_MS, startedAt + CHECK_MS);

function staleText(stale) {
  const since = formatSecond(Math.min(...stale.map(({ updatedAt }) => updatedAt)));
  const cause = stale.find(({ error }) => error)?.error.message ?? "the node has not responded yet";
  return `Out of date since ${since}: ${cause.replace(/\.$/, "")}. The page will resume automatically.`;
}

function clockText(offset) {
  const difference = `${span(Math.abs(offset) / 1000)} ${offset > 0 ? "ahead of" : "behind"}`;
  return `This computer's clock is ${difference} the node's, so ages and ranges that end now may be wrong.`;
}

function showWarning(id, text) {
  const element = document.getElementById(id);
  if (element.textContent !== text) element.textContent = text; // a screen reader announces each change
}

function showWarnings() {
  const stale = [...polls].filter((poll) => poll.error || isLate(poll));
  document.body.classList.toggle("stale", stale.length > 0);
  showWarning("stale", stale.length ? staleText(stale) : "");
  showWarning("clock", Math.abs(clockOffset()) > CLOCK_OFFSET_MS_MAX ? clockText(clockOffset()) : "");
}

setInterval(showWarnings, CHECK_MS);

/**
 * Repeats `refresh(signal)` with `pause()` ms between the runs, and marks the page as out of date while it throws or
 * is late. If the view `isLoaded`, it begins with a pause. Returns a function that stops it.
 */
export function keepCurrent(refresh, pause, { isLoaded = false } = {}) {
  const delay = isLoaded ? pause() : 0;
  const poll = { updatedAt: Date.now(), dueAt: Date.now() + delay, startedAt: null, error: null };
  async function run(signal) {
    poll.startedAt = Date.now();
    try {
      await withTimeout(refresh, signal);
      Object.assign(poll, { updatedAt: Date.now(), dueAt: Date.now() + pause(), error: null });
    } catch (error) {
      poll.error = error;
    }
    poll.startedAt = null;
    showWarnings();
  }
  polls.add(poll);
  const stop = repeat(run, pause, delay);
  return () => {
    stop();
    polls.delete(poll);
    showWarnings();
  };
}

const NEEDS_MAINTAIN = "This page needs the MAINTAIN privilege.";

/** Refreshes a view that needs a privilege, and replaces it with a notice on a denial. Returns { restart, stop }. */
export function keepAdminViewCurrent(view, deniedTitle, load, pauseMs, advice = NEEDS_MAINTAIN) {
  async function refresh(signal) {
    try {
      await load(signal);
    } catch (error) {
      if (error.code !== DENIED || signal.aborted) throw error;
      stop();
      fill(view, empty(deniedTitle, make("p", {}, advice)));
    }
  }
  const start = () => keepCurrent(refresh, () => pauseMs);
  let stop = start();
  function restart() {
    stop();
    stop = start();
  }
  return { restart, stop: () => stop() };
}
