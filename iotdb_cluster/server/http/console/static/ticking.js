// Timers for polling and for reacting to input.

/**
 * Runs `work(signal)` now, and again `pause()` ms after each run, but never while the page is hidden.
 * Returns a function that stops the polling.
 */
export function repeat(work, pause) {
  const controller = new AbortController();
  let timer;
  const poll = async () => {
    clearTimeout(timer);
    if (controller.signal.aborted || document.hidden) return;
    await work(controller.signal);
    clearTimeout(timer);
    if (!controller.signal.aborted) timer = setTimeout(poll, pause());
  };
  document.addEventListener("visibilitychange", poll, { signal: controller.signal });
  poll();
  return () => {
    controller.abort();
    clearTimeout(timer);
  };
}

const DEBOUNCE_MS = 200;

/** Returns a function that runs `work` once its calls have paused. Its `cancel()` discards a pending run. */
export function debounce(work) {
  let timer;
  const cancel = () => clearTimeout(timer);
  const schedule = (...parameters) => {
    cancel();
    timer = setTimeout(work, DEBOUNCE_MS, ...parameters);
  };
  return Object.assign(schedule, { cancel });
}
