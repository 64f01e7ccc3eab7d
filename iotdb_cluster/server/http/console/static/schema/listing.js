// Lists of any length that are shown in pages, with a total and one order across all pages.

import { byName } from "../formats.js";

const SORTED_MAX = 20_000;

/**
 * Returns { total, items, page(offset, size) }. `fetchItems(limit, offset)` returns items in the node's order, and
 * `count()` their number. Up to SORTED_MAX items are fetched at once and sorted by `nameOf`. A longer list keeps the
 * node's order, and `items` is only its beginning.
 */
export async function listing(fetchItems, count, nameOf) {
  const items = await fetchItems(SORTED_MAX + 1, 0);
  if (items.length <= SORTED_MAX) return sortedListing(items, nameOf);
  const page = (offset, size) =>
    offset + size <= items.length ? items.slice(offset, offset + size) : fetchItems(size, offset);
  return { total: await count(), items, page };
}

/** Returns the listing of items that are all known. */
export function sortedListing(unsorted, nameOf) {
  const named = unsorted.map((item) => [nameOf(item), item]);
  return fixedListing(named.sort(([a], [b]) => byName(a, b)).map(([, item]) => item));
}

/** Returns the listing of items in the given order. */
export const fixedListing = (items) => ({
  total: items.length,
  items,
  page: (offset, size) => items.slice(offset, offset + size),
});
