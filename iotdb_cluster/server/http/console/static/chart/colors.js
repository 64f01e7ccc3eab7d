// The colors of lines and states.

const THEME_COLORS = 10;
const GOLDEN_ANGLE = 137.5; // keeps any number of hues apart

export const css = (name) => getComputedStyle(document.documentElement).getPropertyValue(name).trim();

const generated = (index) => `oklch(${[0.72, 0.56, 0.64][index % 3]} 0.14 ${(index * GOLDEN_ANGLE) % 360})`;

/** Returns the color of a line for a canvas. */
export const colorOf = (index) => (index < THEME_COLORS ? css(`--line-${index + 1}`) : generated(index));

const FAULT_WORD = /^(?:alarm|fault|err(?:or)?$|errors|fail|trip(?:ped)?$|critical|emergency|estop)/;
const WARNING_WORD = /^(?:warn|alert|degraded|caution)/;
const NEGATING_WORD = /^(?:no|not|non|none|without|free|clear(?:ed)?|reset|resolved|inactive|off|ok)$/;
const CALM_LINES = [1, 3, 4, 6, 8, 9]; // the theme's colors that are neither red nor amber

/** Returns "--bad" or "--warn" for a text such as `MotorFault` or `low_warning`, and null for `no alarm` or `run`. */
function severityOf(text) {
  const words = text.replace(/([a-z])([A-Z])/g, "$1 $2").toLowerCase().split(/[^a-z]+/);
  const has = (pattern) => words.some((word) => pattern.test(word));
  if (has(NEGATING_WORD)) return null;
  return has(FAULT_WORD) ? "--bad" : has(WARNING_WORD) ? "--warn" : null;
}

/** Returns the color of a state for a canvas. Red and amber are kept for faults and warnings; others take turns. */
export function stateColorOf(text, index) {
  const severity = severityOf(text);
  if (severity) return css(severity);
  if (index < CALM_LINES.length) return css(`--line-${CALM_LINES[index]}`);
  return `oklch(${[0.72, 0.56, 0.64][index % 3]} 0.14 ${140 + ((index * GOLDEN_ANGLE) % 170)})`;
}

/** Returns the color of a boolean's true for a canvas. The name of the series tells whether that is a fault. */
export const trueColorOf = ({ axis }, index) => stateColorOf(axis, index);

/** Returns the CSS color of a line's mark. Strings are neutral, because each of their values has its own color. */
export function markOf({ series }, index) {
  if (!series.isNumber) return series.type === "BOOLEAN" ? trueColorOf(series, index) : "var(--soft)";
  return index < THEME_COLORS ? `var(--line-${index + 1})` : generated(index);
}
