// Helpers for series paths, whose nodes may be backquoted and contain dots.

const NODE = /`(?:[^`]|``)*`|[^.`]+/g;

export const nodes = (path) => path.match(NODE) ?? [];

export const lastNode = (path) => nodes(path).at(-1) ?? path;

/** Removes the backquotes from a path node. */
export const unquote = (node) => (node.startsWith("`") ? node.slice(1, -1).replaceAll("``", "`") : node);

/** Returns the parent of a path. */
export const parentPath = (path) => path.slice(0, Math.max(0, path.length - lastNode(path).length - 1));

/** Removes the leading `root`, for use in SELECT ... FROM root. */
export const belowRoot = (path) => nodes(path).slice(1).join(".");

export const isPattern = (path) => nodes(path).some((node) => node.includes("*") && !node.startsWith("`"));
