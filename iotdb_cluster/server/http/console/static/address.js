// Keeps the current view in the URL fragment, which can be shared and is never sent to the node.
// It includes the time zone, on which the meaning of a statement or a daily chart depends.

import { timeZone } from "./zone.js";

/** Returns the current location as { view: "explore", params: URLSearchParams, zone }. */
export function currentLocation() {
  const [view, text] = location.hash.slice(1).split("?");
  const params = new URLSearchParams(text);
  const zone = params.get("zone");
  params.delete("zone");
  return { view: view || "explore", params, zone };
}

/** Navigates to a view. If `push` is false, it replaces the current history entry. */
export function go(view, params, push = true) {
  const text = params?.toString();
  const address = `#${view}${text ? `?${text}&${new URLSearchParams({ zone: timeZone() })}` : ""}`;
  if (address === location.hash) return;
  if (push) history.pushState(null, "", address);
  else history.replaceState(null, "", address);
}

/** Returns the URL fragment of a view, for a link. Undefined parameters are omitted. */
export function linkTo(view, params) {
  const entries = Object.entries({ ...params, zone: timeZone() }).filter(([, value]) => value !== undefined);
  return `#${view}?${new URLSearchParams(entries)}`;
}
