// Keeps the current view in the URL fragment, which can be shared and is never sent to the node.

/** Returns the current location as { view: "explore", params: URLSearchParams }. */
export function currentLocation() {
  const [view, params] = location.hash.slice(1).split("?");
  return { view: view || "explore", params: new URLSearchParams(params) };
}

/** Navigates to a view. If `push` is false, it replaces the current history entry. */
export function go(view, params, push = true) {
  const text = params?.toString();
  const address = `#${view}${text ? `?${text}` : ""}`;
  if (address === location.hash) return;
  if (push) history.pushState(null, "", address);
  else history.replaceState(null, "", address);
}

/** Returns the URL fragment of a view, for a link. Undefined parameters are omitted. */
export const linkTo = (view, params) =>
  `#${view}?${new URLSearchParams(Object.entries(params).filter(([, value]) => value !== undefined))}`;
