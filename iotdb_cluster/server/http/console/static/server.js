// Calls to the node that served this page. The password is kept in this tab's session storage, which survives a reload
// and a restart of the node. Unlike a cookie, it is never added to requests from other sites.

import { parse } from "./json.js";
import { timeZone } from "./zone.js";

const LOGIN = "iotdb.login";
export const DENIED = 803; // the code of a missing privilege
export const PLAIN_SUCCESS = "SUCCESS_STATUS"; // the message of a statement that has nothing to say
const TIMESTAMP_MAX = 9n * 10n ** 18n; // leaves space for a window below the limit of 64 bits
const TIMEOUT_MS = 120_000; // longer than the default timeout of a query
const UNITS_PER_MS = { ms: 1, us: 1000, ns: 1_000_000 };
// `fetch` refuses a URL with a login, which the page's own may have.
const base = Object.assign(new URL("..", document.baseURI), { username: "", password: "" });

/** Returns the URL of a path of the web port, without the login that the page's own address may have. */
export const nodeUrl = (path = "") => new URL(path, base).href;

/** An error response from the node. `code` is the status code for 1.0+ clients in docs/status-codes.md. */
export class RequestError extends Error {
  constructor(message, code, status = 200) {
    super(message);
    this.code = code;
    this.status = status;
  }
}

/** The node did not respond. */
export class NodeUnreachable extends Error {}

const toBase64 = (text) => btoa(String.fromCharCode(...new TextEncoder().encode(text)));

const storedLogin = () => JSON.parse(sessionStorage.getItem(LOGIN) ?? "null");

export const user = () => storedLogin()?.user ?? null;

/** Returns whether the user had the MAINTAIN privilege at the last check. */
export const mayMaintain = () => storedLogin()?.mayMaintain ?? false;

export const isAdministrator = () => storedLogin()?.isAdministrator ?? false;

export const forgetLogin = () => sessionStorage.removeItem(LOGIN);

/** Returns { accepts_passwords, has_tls } for this connection. The request has no password. */
export const loginRules = () =>
  withTimeout(async (signal) => readResponse(await send("console/login-rules", { signal })));

/** Logs in. Throws RequestError for a wrong password. */
export async function login(name, password) {
  const key = `Basic ${toBase64(`${name}:${password}`)}`;
  const account = await withTimeout(async (signal) => readResponse(await post("console/account", key, {}, signal)));
  sessionStorage.setItem(LOGIN, JSON.stringify({ user: name, key, ...rightsOf(account) }));
}

const rightsOf = (account) => ({ mayMaintain: account.may_maintain, isAdministrator: account.is_administrator });

/** Brings `mayMaintain` and `isAdministrator` up to date. */
export async function refreshAccount(signal) {
  const account = await call("console/account", {}, signal);
  if (user() !== null) sessionStorage.setItem(LOGIN, JSON.stringify({ ...storedLogin(), ...rightsOf(account) }));
}

/** Runs `work(signal)`, but aborts it and throws NodeUnreachable if it hangs, as on a broken connection. */
export function withTimeout(work, signal = undefined) {
  const controller = new AbortController();
  let timer;
  const timeout = new Promise((_, reject) => {
    timer = setTimeout(() => {
      reject(new NodeUnreachable("this node is not responding"));
      controller.abort();
    }, TIMEOUT_MS);
  });
  const combined = signal ? AbortSignal.any([signal, controller.signal]) : controller.signal;
  return Promise.race([timeout, work(combined)]).finally(() => clearTimeout(timer));
}

let offsetMs = 0;

/** Returns the ms by which the browser's clock was ahead of the node's at the last response, to within a second. */
export const clockOffset = () => offsetMs;

async function send(path, options) {
  const sentAt = Date.now();
  try {
    const response = await fetch(nodeUrl(path), { credentials: "omit", cache: "no-store", ...options });
    // If the clocks agree, the node's time lies between those of the request and the response.
    const nodeTime = Date.parse(response.headers.get("Date"));
    if (nodeTime) offsetMs = Math.max(sentAt, Math.min(Date.now(), nodeTime)) - nodeTime;
    return response;
  } catch (error) {
    if (error.name === "AbortError") throw error;
    throw new NodeUnreachable("this node is not responding");
  }
}

function post(path, key, body, signal, moreHeaders = {}) {
  const headers = { Authorization: key, "Content-Type": "application/json", ...moreHeaders };
  return send(path, { method: "POST", headers, body: JSON.stringify(body), signal });
}

async function readResponse(response) {
  const text = await response.text().catch((error) => {
    throw error.name === "AbortError" ? error : new NodeUnreachable("the response was cut off");
  });
  if (!response.ok && !text.startsWith("{")) throw new NodeUnreachable(`HTTP status ${response.status}`); // of a proxy
  const body = parse(text);
  const failed = body.code !== undefined && body.code !== 200;
  if (failed || !response.ok)
    throw new RequestError(body.message ?? `status ${response.status}`, body.code, response.status);
  return body;
}

let screenToken = null;

/** Makes all later calls with the token of a screen instead of a login. Only the page's URL stores it. */
export const useToken = (token) => (screenToken = token);

async function callForScreen(path, body, signal) {
  const [route, key] = [path.replace("console/", "console/screen/"), `Bearer ${encodeURIComponent(screenToken)}`];
  return readResponse(await post(route, key, body, signal, { "IoTDB-Time-Zone": timeZone() }));
}

/** Returns { name, charts } of the token's screen. It also provides `perMs`, because a token cannot list variables. */
export async function screenDefinition(signal) {
  const definition = await callForScreen("console/definition", {}, signal);
  precision = UNITS_PER_MS[definition.precision];
  return definition;
}

/** Calls the node and returns its response. Aborting `signal` cancels the call there and throws AbortError. */
export async function call(path, body = {}, signal = undefined) {
  if (screenToken !== null) return callForScreen(path, body, signal);
  if (user() === null) throw new RequestError("you are logged out", undefined, 401);
  const response = await post(path, storedLogin().key, body, signal, { "IoTDB-Time-Zone": timeZone() });
  // After 403 the port no longer accepts passwords on this connection, so they must not be sent again.
  if ([401, 403].includes(response.status) && user() !== null) {
    forgetLogin();
    dispatchEvent(new Event("logout"));
  }
  return readResponse(response);
}

/**
 * Runs a query and returns its first rows: names, types, times (null for tables), columns, warnings, and whether
 * there are `more`. With a `database`, the SQL is that of the table model.
 */
export async function rows(sql, limit = 1000, signal = undefined, database = undefined) {
  const path = database === undefined ? "console/query" : "console/table-query";
  const result = await call(path, { sql, row_limit: limit, database }, signal);
  return {
    names: result.expressions ?? result.column_names ?? [],
    types: result.data_types,
    times: result.timestamps,
    columns: result.values,
    more: result.more,
    warnings: result.warnings ?? [],
  };
}

/** Converts columns to rows. */
export const transpose = (columns) => (columns[0] ?? []).map((_, row) => columns.map((column) => column[row]));

/** Runs a query like `rows`, and returns each row as an array. */
export const tuples = async (...query) => transpose((await rows(...query)).columns);

/** Runs a query like `rows`, and returns each row as an object keyed by column name. */
export async function records(...query) {
  const { names, columns } = await rows(...query);
  return transpose(columns).map((cells) => Object.fromEntries(names.map((name, index) => [name, cells[index]])));
}

/** Runs a query and returns its first cell. */
export const scalar = async (sql, signal, database) => (await rows(sql, 1, signal, database)).columns[0]?.[0];

export const executeUpdate = (sql, database = undefined) =>
  call(database === undefined ? "console/update" : "rest/table/v1/nonQuery", { sql, database });

let precision;

/** Returns the number of timestamp units per millisecond. */
export async function perMs() {
  precision ??= records("SHOW VARIABLES").then((variables) => {
    const unit = variables.find((variable) => variable.Variable === "TimestampPrecision")?.Value;
    return UNITS_PER_MS[unit] ?? 1;
  });
  try {
    return await precision;
  } catch (error) {
    precision = undefined;
    throw error;
  }
}

/** Converts fractional milliseconds to a timestamp literal. */
export function toTimestamp(ms, unitsPerMs) {
  const full = Math.floor(ms);
  const timestamp = BigInt(full) * BigInt(unitsPerMs) + BigInt(Math.round((ms - full) * unitsPerMs));
  return String(timestamp > TIMESTAMP_MAX ? TIMESTAMP_MAX : timestamp < -TIMESTAMP_MAX ? -TIMESTAMP_MAX : timestamp);
}

/** Converts a timestamp to fractional milliseconds. */
export const toMs = (time, unitsPerMs) =>
  unitsPerMs === 1
    ? Number(time)
    : Number(BigInt(time) / BigInt(unitsPerMs)) + Number(BigInt(time) % BigInt(unitsPerMs)) / unitsPerMs;
