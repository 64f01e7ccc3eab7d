// Timers for polling and for reacting to input.

/**
 * Runs `work(signal)` after `delay` ms, and again `pause()` ms after each run, but never while the page is hidden.
 * Returns a function that stops the polling.
 */
export function repeat(work, pause, delay = 0) {
  const controller = new AbortController();
  let timer;
  let isRunning = false;
  const poll = async () => {
    clearTimeout(timer);
    if (controller.signal.aborted || document.hidden || isRunning) return;
    isRunning = true;
    await work(controller.signal);
    isRunning = false;
    if (!controller.signal.aborted) timer = setTimeout(poll, pause());
  };
  document.addEventListener("visibilitychange", poll, { signal: controller.signal });
  if (delay) timer = setTimeout(poll, delay);
  else poll();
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
