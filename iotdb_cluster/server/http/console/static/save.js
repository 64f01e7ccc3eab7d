// Exports data as file downloads.

import { make } from "./dom.js";
import { wallClock } from "./zone.js";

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

/** Puts an apostrophe before a string that a spreadsheet would run as a formula. */
const escapeFormula = (text) => (FORMULA.test(text) && !ORDINARY.test(text) ? `'${text}` : text);

// Without quotes, import would trim a string, or read it as an empty value.
const NEEDS_QUOTES = /[",\r\n\\]|^\s|\s$|^$|^[#<]|^(?:null|-?nan|n\W?a\.?)$/i;

const csvField = (cell) => {
  if (cell === null || cell === undefined) return "";
  if (typeof cell !== "string") return String(cell);
  const text = escapeFormula(cell);
  return NEEDS_QUOTES.test(text) ? `"${text.replaceAll('"', '""')}"` : text;
};

/** Builds a CSV file from column names and equally long arrays of values. */
export function csv(names, columns) {
  const lines = [names.map(csvField).join(",")];
  for (let row = 0; row < (columns[0]?.length ?? 0); row++) {
    const cells = columns.map((column) => csvField(column[row]));
    // A quoted time marks the row as standard CSV, so that import does not read backslashes as Apache IoTDB's escapes.
    if (names[0] === "Time" && cells.some((cell) => cell.includes("\\"))) cells[0] = `"${cells[0]}"`;
    lines.push(cells.join(","));
  }
  return `${lines.join("\n")}\n`;
}

/** Returns a file name with the current time: iotdb-chart-20261224-183005.csv. */
export function fileName(subject, extension) {
  const local = wallClock(Date.now()).toISOString();
  return `iotdb-${subject}-${local.slice(0, 19).replaceAll(/[-:]/g, "").replace("T", "-")}.${extension}`;
}
