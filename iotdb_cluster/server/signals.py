"""Receives the signals that stop a node (SIGINT, SIGTERM) or reload it (SIGHUP), and identifies their sender.

A closing terminal also sends SIGHUP, directly or through the shell. A node that runs in a terminal therefore stops if
the signal and the loss of the terminal coincide, unless it was started with `nohup`.
"""

from __future__ import annotations

import errno
import math
import os
import pwd
import signal
import threading
import time
from collections.abc import Callable
from pathlib import Path

STOP_SIGNALS = (signal.SIGINT, signal.SIGTERM)
COMMAND_CHARS_MAX = 120
TERMINAL_CHECK_S = 0.5
HANGUP_S_MAX = 2.0  # a SIGHUP this close to the loss of the terminal is attributed to it
_SIGNALS = (*STOP_SIGNALS, signal.SIGHUP)
_KERNEL = 0x80  # si_code of a signal that no process sent: Ctrl-C
_received = threading.Event()


def block() -> None:
    """Block the signals so that only `watch` receives them.

    Call this before importing numpy, whose threads would otherwise receive them.
    """
    signal.pthread_sigmask(signal.SIG_BLOCK, _SIGNALS)


def watch(stop: Callable[[str], None], reload: Callable[[str], None], *, stops_with_terminal: bool = True) -> None:
    """Call `reload` for each SIGHUP, and `stop` at most once. Both run on a thread and are given the cause."""
    hangup_s = -math.inf
    first_stop = threading.Lock()

    def stop_once(reason: str) -> None:
        if first_stop.acquire(blocking=False):
            _received.set()
            stop(reason)

    def receive() -> None:
        nonlocal hangup_s
        while (info := signal.sigwaitinfo(_SIGNALS)).si_signo == signal.SIGHUP:
            hangup_s = time.monotonic()
            reload(_describe_signal(info))
        stop_once(_describe_signal(info))

    def follow_terminal() -> None:
        while _has_terminal():
            time.sleep(TERMINAL_CHECK_S)
        lost_s = time.monotonic()
        while time.monotonic() < lost_s + HANGUP_S_MAX and hangup_s < lost_s - HANGUP_S_MAX:
            time.sleep(TERMINAL_CHECK_S)
        if hangup_s >= lost_s - HANGUP_S_MAX:  # a job that the shell has disowned gets no signal, and keeps running
            stop_once("its terminal was closed")

    if stops_with_terminal and signal.getsignal(signal.SIGHUP) != signal.SIG_IGN and _has_terminal():
        threading.Thread(target=follow_terminal, name="terminal", daemon=True).start()
    threading.Thread(target=receive, name="signals", daemon=True).start()


def wait() -> None:
    """Block until `watch` has requested a stop."""
    _received.wait()


def _has_terminal() -> bool:
    """Return whether this process has a controlling terminal."""
    try:
        os.close(os.open("/dev/tty", os.O_RDONLY | os.O_NONBLOCK))
    except OSError as error:
        return error.errno in (errno.EMFILE, errno.ENFILE)
    return True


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
