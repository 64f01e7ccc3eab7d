"""The filter escapes control characters on a terminal, however they are written, and leaves pipes alone."""

import io
import json
import logging
import sys
import unicodedata

import click
import pytest
from rich.progress import BarColumn

from iotdb_cluster.cli.drawing import progress_bars
from iotdb_cluster.common.terminal import printable, protect_terminals
from iotdb_cluster.server.logs import JsonFormatter, TextFormatter

CONTROLS = "".join(character for character in map(chr, range(0x3000)) if unicodedata.category(character) == "Cc")


class FakeTerminal(io.StringIO):
    encoding = "utf-8"

    def isatty(self) -> bool:
        return True


def test_every_control_character_becomes_its_escape() -> None:
    assert printable(CONTROLS).encode("ascii").decode("unicode_escape") == CONTROLS
    assert printable(CONTROLS).isprintable()
    assert printable("Kühl\u00a0raum 👩\u200d🔧 \\ 温度") == "Kühl\u00a0raum 👩\u200d🔧 \\ 温度"


def test_only_a_terminal_is_filtered(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal, pipe = FakeTerminal(), io.StringIO()
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(sys, "stderr", pipe)
    protect_terminals()
    print("a\x1b[2J\tb\r", file=sys.stdout)
    click.echo("c\x9b\udc9b")
    sys.stdout.writelines(["\x7f", "\n"])
    for octet in "é\x85".encode() + b"\x9b":
        sys.stdout.buffer.write(bytes([octet]))
    print(CONTROLS, end="", file=sys.stderr)
    assert terminal.getvalue() == "a\\x1b[2J\tb\\r\nc\\x9b\\udc9b\n\\x7f\né\\x85\\x9b"
    assert pipe.getvalue() == CONTROLS


def test_a_progress_bar_shows_markup_and_sequences_as_text(monkeypatch: pytest.MonkeyPatch) -> None:
    terminal = FakeTerminal()
    monkeypatch.setenv("TERM", "xterm")
    monkeypatch.setattr(sys, "stdout", terminal)
    monkeypatch.setattr(sys, "stderr", terminal)
    protect_terminals()
    with progress_bars(BarColumn()) as progress:
        progress.add_task("[link=http://a]x[/y]\x1b[8m and more")
        print("above \x1b[5mthe bar")
    shown = terminal.getvalue()
    assert "[link=http://a]x[/y]\\x1b[8m" in shown
    assert "above \\x1b[5mthe bar" in shown
    assert "\x1b[?25l" in shown  # the bar itself hides the cursor


def test_logs_have_no_control_characters() -> None:
    record = logging.LogRecord("name", logging.INFO, "", 1, "%s", (CONTROLS,), None)
    assert TextFormatter().format(record).isprintable()
    assert JsonFormatter().format(record).isprintable()
    assert json.loads(JsonFormatter().format(record))["message"] == CONTROLS
