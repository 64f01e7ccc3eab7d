// Polling that pauses while the page is hidden.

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
