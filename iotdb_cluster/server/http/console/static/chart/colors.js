// The colors of lines.

const THEME_COLORS = 10;
const GOLDEN_ANGLE = 137.5; // keeps any number of hues apart

export const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

const generated = (index) => `oklch(${[0.72, 0.56, 0.64][index % 3]} 0.14 ${(index * GOLDEN_ANGLE) % 360})`;

/** Returns the color of a line for a canvas. */
export const colorOf = (index) => (index < THEME_COLORS ? css(`--line-${index + 1}`) : generated(index));

/** Returns the CSS color of a line's mark. Strings are neutral, because each of their values has its own color. */
export function markOf({ series }, index) {
  if (!series.isNumber && series.type !== "BOOLEAN") return "var(--soft)";
  return index < THEME_COLORS ? `var(--line-${index + 1})` : generated(index);
}
