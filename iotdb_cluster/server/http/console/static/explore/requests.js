// Asks the node about charts, which are given as their URL parameters. The node writes the SQL, so that a screen's link
// needs none. `common/chart_requests.py` defines the requests.

import { call, transpose } from "../server.js";

export const ROWS_MAX = 200_000; // of a response

/** Returns the names, times (null for tables) and columns of a result, and the `sql` to show for it. */
export async function chartRows(charts, request, signal) {
  const result = await call("console/chart-rows", { charts, request }, signal);
  return { names: result.expressions ?? [], times: result.timestamps, columns: result.values, sql: result.sql };
}

/** Returns each row of a result as an array. */
export const chartTuples = async (...request) => transpose((await chartRows(...request)).columns);

/** Returns the first cell of a result. */
export const chartScalar = async (...request) => (await chartRows(...request)).columns[0]?.[0];

/** Returns the response to a request whose result the node reduces. */
export const chartSummary = (charts, request, signal) => call("console/chart-summary", { charts, request }, signal);
