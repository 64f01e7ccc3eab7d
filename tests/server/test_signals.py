"""SIGHUP reloads a node, except when it comes from the closing of the node's terminal."""

import os
import pty
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

ROOT = Path(__file__).parents[2]
HANGUP_S = 0.5
PROGRAM = f"""
import fcntl, queue, signal, sys, termios
from iotdb_cluster.server import signals
fcntl.ioctl(0, termios.TIOCSCTTY, 0)
signal.signal(signal.SIGHUP, signal.SIG_IGN if sys.argv[1] == "nohup" else signal.SIG_DFL)  # not as inherited
signals.TERMINAL_CHECK_S = 0.02
signals.HANGUP_S_MAX = {HANGUP_S}
signals.block()
if sys.argv[1] == "disowned":  # the terminal ends without a signal
    signals._has_terminal = iter([True, False]).__next__
reasons = queue.Queue()
signals.watch(reasons.put, lambda reason: print("reload", flush=True))
print("ready", flush=True)
print(reasons.get(), flush=True)
"""


@contextmanager
def in_terminal(mode: str) -> Iterator[tuple[subprocess.Popen[str], int]]:
    """Run the signal handling in a new terminal. Yield the process and the terminal, which the caller must close."""
    terminal, device = pty.openpty()
    command = [sys.executable, "-c", PROGRAM, mode]
    with subprocess.Popen(
        command, cwd=ROOT, stdin=device, stdout=subprocess.PIPE, text=True, start_new_session=True
    ) as process:
        os.close(device)
        try:
            assert process.stdout.readline() == "ready\n"
            yield process, terminal
        finally:
            process.kill()


def test_sighup_reloads_and_closing_the_terminal_stops() -> None:
    with in_terminal("foreground") as (process, terminal):
        process.send_signal(signal.SIGHUP)
        assert process.stdout.readline() == "reload\n"
        time.sleep(2 * HANGUP_S)
        assert process.poll() is None
        os.close(terminal)
        assert "its terminal was closed" in process.communicate(timeout=30)[0]


@pytest.mark.slow
def test_a_process_under_nohup_outlives_its_terminal() -> None:
    with in_terminal("nohup") as (process, terminal):
        os.close(terminal)
        assert_still_reloads(process)


@pytest.mark.slow
def test_a_process_that_lost_its_terminal_earlier_still_reloads() -> None:
    with in_terminal("disowned") as (process, terminal):
        assert_still_reloads(process)
        os.close(terminal)


def assert_still_reloads(process: subprocess.Popen[str]) -> None:
    time.sleep(3 * HANGUP_S)
    process.send_signal(signal.SIGHUP)
    time.sleep(HANGUP_S)
    process.terminate()
    *reloads, reason = process.communicate(timeout=30)[0].splitlines()
    assert set(reloads) == {"reload"}
    assert reason.startswith("SIGTERM from user")
