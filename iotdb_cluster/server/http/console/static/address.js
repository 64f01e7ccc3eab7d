// The view in the page's address, behind the #: it can be shared, and is never sent to the node.

/** { view: "explore", words: URLSearchParams } */
export function here() {
  const [view, words] = location.hash.slice(1).split("?");
  return { view: view || "explore", words: new URLSearchParams(words) };
}

/** Without `step` the present entry of the browser's history is replaced. */
export function go(view, words, step = true) {
  const text = words?.toString();
  const address = `#${view}${text ? `?${text}` : ""}`;
  if (address === location.hash) return;
  if (step) history.pushState(null, "", address);
  else history.replaceState(null, "", address);
}
