// Exports data as file downloads.

import { make } from "./dom.js";

export function save(name, content, type) {
  const address = URL.createObjectURL(content instanceof Blob ? content : new Blob([content], { type }));
  make("a", { href: address, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(address), 10_000);
}

// The patterns of cli/import_export/files/formulas.py: `iotdb import` reverses exactly this escape.
const FORMULA = /^'*[ \t\r\n]*[=@+\-＝＠＋－]/u;
const NUMBER = String.raw`(?:\.?[0-9][0-9.,]*(?:[eE][+-]?[0-9]+)?|Infinity)`;
const ORDINARY = new RegExp(
  String.raw`^'*[ \t\r\n]*(?:[+-]+|[+-]${NUMBER}(?:[^=+\-*/^&<>(|!@]*| +[\p{L}°][^=|!]*))$`,
  "u",
);

/** Put an apostrophe before a string that a spreadsheet would run as a formula. */
const escaped = (text) => (FORMULA.test(text) && !ORDINARY.test(text) ? `'${text}` : text);

// Without quotes, import would trim a string, or read it as an empty value.
const NEEDS_QUOTES = /[",\r\n\\]|^\s|\s$|^$|^[#<]|^(?:null|-?nan|n\W?a\.?)$/i;

const quoted = (cell) => {
  if (cell === null || cell === undefined) return "";
  if (typeof cell !== "string") return String(cell);
  const text = escaped(cell);
  return NEEDS_QUOTES.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
};

/** Builds a CSV file from column names and equally long arrays of values. */
export function csv(names, columns) {
  const lines = [names.map(quoted).join(",")];
  for (let at = 0; at < (columns[0]?.length ?? 0); at++) {
    const cells = columns.map((column) => quoted(column[at]));
    // A quoted time tells import that the backslashes in this row are not Apache IoTDB's escapes.
    if (names[0] === "Time" && cells.some((cell) => cell.includes("\\"))) cells[0] = `"${cells[0]}"`;
    lines.push(cells.join(","));
  }
  return `${lines.join("\n")}\n`;
}

/** Returns a file name with the current time: iotdb-chart-20261224-183005.csv. */
export function named(what, ending) {
  const now = new Date();
  const local = new Date(now - now.getTimezoneOffset() * 60_000).toISOString();
  return `iotdb-${what}-${local.slice(0, 19).replaceAll(/[-:]/g, "").replace("T", "-")}.${ending}`;
}
