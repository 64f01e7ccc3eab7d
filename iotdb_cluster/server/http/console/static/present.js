// Separates the present from the future, so that one wrong timestamp cannot pass for a device's latest reading.

const CLOCK_ERROR_MINUTES_MAX = 5; // as in `iotdb doctor` and docs/recipes.md

/** Returns the time in ms from which readings count as dated in the future. */
export const futureStart = () => Date.now() + CLOCK_ERROR_MINUTES_MAX * 60_000;

/** The same time as an expression of both SQL dialects, for statements that the user may run again later. */
export const FUTURE_START_SQL = `now() + ${CLOCK_ERROR_MINUTES_MAX}m`;
