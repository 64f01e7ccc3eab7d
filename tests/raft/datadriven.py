"""A parser for data-driven test files, which pair directives with their expected output.

A file is a list of cases. A case has a directive line, optional input lines, a line `----`, and the expected output up
to an empty line or the end of the file. Output with empty lines is enclosed in two pairs of `----`. Lines that begin
with `#` before a directive are comments. A directive that ends with `\\` continues on the next line.
"""

from __future__ import annotations

import difflib
import re
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

SEPARATOR = "----"
LOG_LINE = re.compile(r"^\s*(DEBUG|INFO|WARN|ERROR|FATAL) .*\n?", re.MULTILINE)


class ScriptSyntaxError(Exception):
    """A test file has a syntax error. The message names the line."""


@dataclass
class Directive:
    """A command with its arguments: `key` has no values, `key=` one empty value, and `key=(a, b)` two."""

    command: str
    arguments: list[tuple[str, list[str]]]
    input: str = ""

    @property
    def ids(self) -> list[int]:
        return [int(key) for key, values in self.arguments if not values]

    def values(self, key: str) -> list[str]:
        return [value for name, values in self.arguments if name == key for value in values]


@dataclass
class Case:
    before: str  # comments and empty lines
    line: str  # the directive, as one line
    input: str
    expected: str
    source: str  # the directive and its input, verbatim

    @property
    def directive(self) -> Directive:
        return parse_directive(self.line, self.input)

    def render(self, output: str) -> str:
        if re.search(r"^\s*$", output, re.MULTILINE) and output:
            return f"{self.before}{self.source}{SEPARATOR}\n{SEPARATOR}\n{output}\n{SEPARATOR}\n{SEPARATOR}\n"
        return f"{self.before}{self.source}{SEPARATOR}\n{output}\n"


@dataclass
class Script:
    cases: list[Case]
    tail: str
    text: str

    @property
    def by_hand(self) -> bool:
        """Whether a `# by hand: reason` comment marks the expected output as not recorded from etcd."""
        return re.search(r"^# by hand: ", self.text, re.MULTILINE) is not None

    def setting(self, name: str, default: int) -> int:
        """Return the number in the script's `# name: number` comment, or `default`."""
        match = re.search(rf"^# {name}: (\d+)$", self.text, re.MULTILINE)
        return int(match[1]) if match else default


def script_paths(directory: Path) -> list[Path]:
    """List the scripts in a directory, without hidden files and editor backups."""
    return sorted(path for path in directory.glob("*.txt") if not path.name.startswith((".", "#")))


# --- directives -------------------------------------------------------------------------------------------------------
def parse_directive(line: str, text: str = "") -> Directive:
    """Parse a directive line. Raise ScriptSyntaxError if it is malformed."""
    command, *rest = line.split(None, 1)
    return Directive(command, list(_arguments(rest[0].strip() if rest else "", line)), text)


def _arguments(rest: str, line: str) -> Iterator[tuple[str, list[str]]]:
    offset = 0
    while offset < len(rest):
        if rest[offset].isspace():
            offset += 1
            continue
        match = re.compile(r"[^\s=]+").match(rest, offset)
        if match is None:
            raise ScriptSyntaxError(f"an argument without a name: {line}")
        offset = match.end()
        if offset == len(rest) or rest[offset] != "=":
            yield match[0], []
        elif rest[offset + 1 : offset + 2] == "(":
            end = _closing_parenthesis(rest, offset + 1, line)
            yield match[0], _split(rest[offset + 2 : end])
            offset = end + 1
        else:
            word = re.compile(r"\S*").match(rest, offset + 1)
            yield match[0], [word[0] if word else ""]
            offset = word.end() if word else offset + 1


def _closing_parenthesis(text: str, offset: int, line: str) -> int:
    """Return the position of the parenthesis that closes the one at `offset`."""
    depth = 0
    for position in range(offset, len(text)):
        depth += {"(": 1, ")": -1}.get(text[position], 0)
        if not depth:
            return position
    raise ScriptSyntaxError(f"a parenthesis is not closed: {line}")


def _split(text: str) -> list[str]:
    """Split a string at the commas outside parentheses."""
    parts = [""]
    depth = 0
    for character in text:
        depth += {"(": 1, ")": -1}.get(character, 0)
        if character == "," and not depth:
            parts.append("")
        else:
            parts[-1] += character
    return [part.lstrip() if number else part for number, part in enumerate(parts)]


# --- files ------------------------------------------------------------------------------------------------------------
def parse_script(text: str) -> Script:
    """Parse a test file into its cases. Raise ScriptSyntaxError if it is malformed."""
    lines = text.splitlines()
    cases = []
    before: list[str] = []
    offset = 0
    while offset < len(lines):
        line = lines[offset]
        if not line.strip() or line.lstrip().startswith("#"):
            before.append(line + "\n")
            offset += 1
            continue
        begin = offset
        offset += 1
        while line.endswith("\\") and offset < len(lines):
            line = line[:-1].rstrip() + " " + lines[offset].strip()
            offset += 1
        first = offset
        while offset < len(lines) and lines[offset] != SEPARATOR:
            offset += 1
        if offset == len(lines):
            raise ScriptSyntaxError(f"line {begin + 1}: no {SEPARATOR} behind {line}")
        input_text = "\n".join(lines[first:offset]).strip()
        expected, following = _read_expected(lines, offset + 1)
        cases.append(Case("".join(before), line.strip(), input_text, expected, "\n".join(lines[begin:offset]) + "\n"))
        before = []
        offset = following
    return Script(cases, "".join(before), text)


def _read_expected(lines: list[str], offset: int) -> tuple[str, int]:
    """Return the expected output that starts at line `offset`, and the index of the line after it."""
    if lines[offset : offset + 1] != [SEPARATOR]:
        end = offset
        while end < len(lines) and lines[end].strip():
            end += 1
        return "\n".join(lines[offset:end]), end
    for end in range(offset + 1, len(lines) - 1):
        if lines[end] == lines[end + 1] == SEPARATOR:
            if lines[end + 2 : end + 3] not in ([], [""]):
                raise ScriptSyntaxError(f"line {end + 3}: an empty line must follow the closing {SEPARATOR}")
            return "\n".join(lines[offset + 1 : end]), end + 2
    raise ScriptSyntaxError(f"line {offset + 1}: the block of text is not closed by two lines {SEPARATOR}")


def without_log_lines(text: str) -> str:
    return LOG_LINE.sub("", text + "\n").rstrip("\n") or "ok"


def render_script(script: Script, outputs: list[str]) -> str:
    return "".join(case.render(text) for case, text in zip(script.cases, outputs, strict=True)) + script.tail


def difference(script: Script, outputs: list[str]) -> str:
    """Return a unified diff between the expected output and `outputs`, which is empty if they are equal."""
    expected = [without_log_lines(case.expected) for case in script.cases]
    old, new = (render_script(script, strings).splitlines() for strings in (expected, outputs))
    return "\n".join(difflib.unified_diff(old, new, "expected", "this core", lineterm="", n=5))
