// Paths of series: their nodes, which may stand in backquotes with dots inside, and what a person typed as one.

const NODE = /`(?:[^`]|``)*`|[^.`]+/g;

export const nodes = (path) => path.match(NODE) ?? [];

export const lastNode = (path) => nodes(path).at(-1) ?? path;

/** Without the quotes that only statements need. */
export const plain = (node) => (node.startsWith("`") ? node.slice(1, -1).replaceAll("``", "`") : node);

/** The path of the node above. */
export const above = (path) => path.slice(0, Math.max(0, path.length - lastNode(path).length - 1));

/** As an operand of SELECT ... FROM root. */
export const belowRoot = (path) => nodes(path).slice(1).join(".");

export const isPattern = (path) => nodes(path).some((node) => node.includes("*") && !node.startsWith("`"));
