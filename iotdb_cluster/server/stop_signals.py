"""Receives SIGINT and SIGTERM, and identifies their sender."""

from __future__ import annotations

import pwd
import signal
import threading
from collections.abc import Callable
from pathlib import Path

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
COMMAND_CHARS_MAX = 120
_KERNEL = 0x80  # si_code of a signal that no process sent: Ctrl-C
_received = threading.Event()


def block() -> None:
    """Block the stop signals so that only `watch` receives them.

    Call this before importing numpy, whose threads would otherwise receive them.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, STOP_SIGNALS)


def watch(on_signal: Callable[[str], None]) -> None:
    """Start a thread that calls `on_signal` with a description of the first stop signal and its sender."""

    def run() -> None:
        info = signal.sigwaitinfo(STOP_SIGNALS)
        _received.set()
        on_signal(_describe_signal(info))

    threading.Thread(target=run, name="signals", daemon=True).start()


def wait() -> None:
    """Block until `watch` has received a stop signal."""
    _received.wait()


def _describe_signal(info: signal.struct_siginfo) -> str:
    name = signal.Signals(info.si_signo).name
    if info.si_code == _KERNEL:
        return f"{name} from the terminal"
    if not info.si_pid:
        return f"{name} from outside this container"
    try:
        command = Path(f"/proc/{info.si_pid}/cmdline").read_text(errors="replace").replace("\0", " ").strip()
    except OSError:
        command = "it has exited"
    try:
        user = pwd.getpwuid(info.si_uid).pw_name
    except KeyError:
        user = str(info.si_uid)
    return f"{name} from user {user}, process {info.si_pid}: {command[:COMMAND_CHARS_MAX]}"
