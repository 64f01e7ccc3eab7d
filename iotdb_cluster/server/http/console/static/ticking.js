// Polling that pauses while the page is hidden.

/**
 * Do `work(signal)` now, and again `pause()` ms after it has ended, but never while the page is hidden.
 * Returns a function that ends it.
 */
export function repeat(work, pause) {
  const ending = new AbortController();
  let timer;
  const turn = async () => {
    clearTimeout(timer);
    if (ending.signal.aborted || document.hidden) return;
    await work(ending.signal);
    clearTimeout(timer);
    if (!ending.signal.aborted) timer = setTimeout(turn, pause());
  };
  document.addEventListener("visibilitychange", turn, { signal: ending.signal });
  turn();
  return () => {
    ending.abort();
    clearTimeout(timer);
  };
}
