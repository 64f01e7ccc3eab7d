"""Runs the processes of a machine: starts and restarts them, tracks which ones serve, and stops them."""

from __future__ import annotations

import asyncio
import logging
import os
import signal
import socket
import sys
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, DONE, REFUSED, UNREACHABLE
from iotdb_cluster.server.homes import CHECKOUT
from iotdb_cluster.server.processes.admission import direct_start, sponsored_join
from iotdb_cluster.server.processes.inventory import ProcessInventory
from iotdb_cluster.server.processes.layout import shared_ports
from iotdb_cluster.server.processes.protocol import (
    ASSIGNMENT_VARIABLE,
    MESSAGE_BYTES_MAX,
    STOP_S_MAX,
    Assignment,
    Listening,
    Message,
    Ping,
    Reload,
    Serving,
    decode,
    encode,
)
from iotdb_cluster.server.processes.shared_port import SharedPort

logger = logging.getLogger("iotdb_cluster.supervisor")

STRAGGLERS_S_MAX = 20.0  # once a process serves, the machine is announced after this time even if others do not
# Once a process accepts clients, the shared ports wait this long for the others. A new machine waits STRAGGLERS_S_MAX.
OPENING_S_MAX = 5.0
DELAY_S_MIN, DELAY_S_MAX = 0.1, 30.0
STABLE_S = 60.0  # a process that ran this long starts again with the shortest delay
CHECK_INTERVAL_MS = 500
BUSY_CPU_SHARE = 0.1  # of a core; responding to probes on other threads takes less
BUSY_TIMEOUTS = 15  # a serving process may work for this many timeouts without responding


class Watchdog:
    """Decides when a supervised process is hung.

    It counts checks instead of reading a clock, so that suspending the whole machine does not look like a hang.
    """

    def __init__(self, timeout_ms: int) -> None:
        self._timeout_ms = timeout_ms
        self.silent_ms = 0  # since the process's event loop last responded
        self._inactive_ms = 0  # the part of that time in which the process did no work

    def responded(self) -> None:
        self.silent_ms = self._inactive_ms = 0

    def is_hung(self, *, is_working: bool, is_serving: bool) -> bool:
        """Record one check and return whether the process is hung.

        Replaying the log can take any time, so a starting process only has to keep working.
        """
        self.silent_ms += CHECK_INTERVAL_MS
        if not is_working:
            self._inactive_ms += CHECK_INTERVAL_MS
        elif not is_serving:
            self._inactive_ms = 0
        is_spinning = is_serving and self.silent_ms > BUSY_TIMEOUTS * self._timeout_ms
        return is_spinning or self._inactive_ms > max(self._timeout_ms, CHECK_INTERVAL_MS)


class ProcessActivity:
    """Samples a process's CPU time and scheduler state, once per watchdog check."""

    def __init__(self, pid: int) -> None:
        self._stat = Path(f"/proc/{pid}/stat")
        self._cpu_ms = 0.0

    def is_working(self) -> bool:
        """Return whether the process computes, or waits for a core or the disk. True if that is unknown."""
        try:
            fields = self._stat.read_bytes().rpartition(b")")[2].split()
        except OSError:
            return True
        state, ticks = fields[0], int(fields[11]) + int(fields[12])
        previous_ms, self._cpu_ms = self._cpu_ms, 1000 * ticks / os.sysconf("SC_CLK_TCK")
        return state in (b"R", b"D") or self._cpu_ms - previous_ms >= BUSY_CPU_SHARE * CHECK_INTERVAL_MS


@dataclass(frozen=True, slots=True)
class Exit:
    """The outcome of one run of a supervised process."""

    code: int  # negative: the signal that killed it
    seconds: float
    served: bool = False
    timed_out_joining: bool = False  # it waited for admission until the start timeout
    first_start: bool = False  # it is not a member yet, and no process of the machine has served


def should_restart(ended: Exit) -> bool:
    """Return whether restarting the process could succeed without an operator's intervention."""
    if ended.code == REFUSED:
        return ended.timed_out_joining  # another membership change can take hours
    if ended.code == UNREACHABLE:
        return not ended.first_start
    if ended.code in (BAD_ARGUMENTS, DATA_UNUSABLE):
        return ended.served
    return True


def next_delay_s(previous_s: float, ended: Exit) -> float:
    """Return the delay before the next start; `previous_s` is 0 before the first restart."""
    if ended.seconds >= STABLE_S:
        return DELAY_S_MIN
    return min(max(2 * previous_s, DELAY_S_MIN), DELAY_S_MAX)


class Supervisor:
    """Runs the processes `numbers` out of `count`, each as `iotdb node` with the command line `words`."""

    def __init__(self, machine: Settings, numbers: Sequence[int], count: int, words: Sequence[str]) -> None:
        self._machine = machine
        self._count = count
        self._words = words
        self._inventory = ProcessInventory(machine)
        self._local_initial_members = self._inventory.local_initial_members()
        newcomers = [number for number in numbers if self._inventory.needs_admission(number)]
        # If all are new, the first one joins through the configured seeds and the others then join through it.
        self._seed_joiner = numbers[0] if len(newcomers) == len(numbers) else 0
        self._first_newcomer = min(newcomers, default=0)
        self._active = set(numbers)  # not stopped permanently
        self._awaiting_sponsor: set[int] = set()
        self._serving: dict[int, Serving] = {}
        self._has_served = False
        self._opening_s = STRAGGLERS_S_MAX if self._inventory.is_new() else OPENING_S_MAX
        self._is_open = False
        self._held: dict[tuple[int, int], Listening] = {}  # by process and port: the last message before opening
        self._children: dict[int, asyncio.subprocess.Process] = {}
        self._controls: dict[int, asyncio.StreamWriter] = {}
        self._changed = asyncio.Event()
        self._stop_code: int | None = None
        self._ports = {
            # MQTT sessions are per node
            address[1]: SharedPort(address, count, self._serving, sticky=key == "mqtt_port")
            for key, address in shared_ports(machine).items()
        }

    async def run(self) -> int:
        """Run the processes until `stop` is called or none is left, and return the exit code."""
        opener = asyncio.create_task(self._open_ports())
        announcer = asyncio.create_task(self._announce())
        try:
            codes = await asyncio.gather(*map(self._keep_running, sorted(self._active)))
        finally:
            opener.cancel()
            announcer.cancel()
            for port in self._ports.values():
                port.close()
        if self._stop_code is not None:
            return self._stop_code
        logger.warning("no process is left; the supervisor is stopping")
        return next((code for code in codes if code not in (DONE, REFUSED)), REFUSED)

    def stop(self, code: int = DONE) -> None:
        if self._stop_code is None:
            self._stop_code = code
            self._signal_all(signal.SIGTERM)
            asyncio.get_running_loop().call_later(STOP_S_MAX, self._kill_remaining)
            self._notify()

    def reload(self) -> None:
        """Make all processes reload the configuration."""
        for control in self._controls.values():
            control.write(encode(Reload()))

    def _kill_remaining(self) -> None:
        logger.warning("killing processes %s, which did not stop within %d s", sorted(self._children), STOP_S_MAX)
        self._signal_all(signal.SIGKILL)

    def _signal_all(self, signal_number: signal.Signals) -> None:
        for child in self._children.values():
            if child.returncode is None:
                with suppress(ProcessLookupError):
                    # `send_signal` would race with the child watcher for the exit status
                    os.kill(child.pid, signal_number)

    def _notify(self) -> None:
        self._changed.set()
        self._changed.clear()

    async def _wait_until(self, condition: Callable[[], object], timeout_s: float | None = None) -> bool:
        """Wait for the condition or the timeout. Return False if the supervisor is stopping."""
        with suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                while self._stop_code is None and not condition():
                    await self._changed.wait()
        return self._stop_code is None

    def _all_serve(self) -> bool:
        return self._active <= self._serving.keys()

    async def _open_ports(self) -> None:
        """Open the client and MQTT ports when all processes serve, or some time after the first accepts clients.

        Waiting clients would otherwise all stay with the first process. On a new cluster, their first writes would also
        fix the shards of the current time partition before the other processes are members.
        """
        accepting = Listening(self._machine.address.client_port, True)
        await self._wait_until(lambda: accepting in self._held.values())
        if await self._wait_until(self._all_serve, self._opening_s):
            self._is_open = True
            for (number, _), message in self._held.items():
                self._set_listening(number, message)
            self._notify()

    async def _announce(self) -> None:
        expected = len(self._active)
        while not (self._is_open and self._serving):
            await self._wait_until(lambda: self._serving)
            await self._wait_until(self._all_serve, STRAGGLERS_S_MAX)
            if not await self._wait_until(lambda: self._is_open):
                return
        port = self._machine.address.client_port
        logger.info("serves clients on port %d with %d of %d processes", port, len(self._serving), expected)

    # --- one process --------------------------------------------------------------------------------------------------

    async def _keep_running(self, number: int) -> int:
        """Run a process until it cannot be restarted; return its last exit code."""
        code, delay_s = DONE, 0.0
        while (assignment := await self._assign(number, restart=delay_s > 0)) is not None:
            ended = await self._run_once(assignment)
            code = ended.code
            if self._stop_code is not None:
                break
            if not should_restart(ended):
                if self._inventory.is_removed(number):
                    logger.warning("process %d was removed from the cluster and is not restarted", number)
                else:
                    logger.error("process %d %s and is not restarted: see its error above", number, _describe(code))
                break
            delay_s = next_delay_s(delay_s, ended)
            logger.warning("process %d %s; restarting it in %.1f s", number, _describe(code), delay_s)
            if not await self._wait_until(lambda: False, delay_s):
                break
        self._active.discard(number)
        self._notify()
        return code

    async def _assign(self, number: int, *, restart: bool) -> Assignment | None:
        """Wait until the process can start and return its assignment, or None if it never can."""
        if number == self._seed_joiner or not self._inventory.needs_admission(number):
            return direct_start(self._machine, number, self._count, self._local_initial_members, restart=restart)
        self._awaiting_sponsor.add(number)
        self._notify()
        running = await self._wait_until(lambda: self._serving or self._active <= self._awaiting_sponsor)
        if not running or not self._serving:
            return None
        self._awaiting_sponsor.remove(number)
        return sponsored_join(self._machine, number, self._count, self._serving, first=number == self._first_newcomer)

    async def _run_once(self, assignment: Assignment) -> Exit:
        number, began = assignment.number, time.monotonic()
        parent_end, child_end = socket.socketpair()
        reader, writer = await asyncio.open_unix_connection(sock=parent_end, limit=MESSAGE_BYTES_MAX)
        try:
            with child_end:
                child = await self._spawn(assignment, child_end.fileno())
        except OSError as error:
            logger.error("cannot start process %d: %s", number, error)
            writer.close()
            return Exit(UNREACHABLE, 0)
        self._children[number], self._controls[number] = child, writer
        logger.info("started process %d with pid %d", number, child.pid)
        if self._stop_code is not None:
            self._signal_all(signal.SIGTERM)
        watchdog = Watchdog(self._machine.hang_timeout_ms)
        watching = asyncio.create_task(self._kill_if_hung(number, child.pid, watchdog))
        with suppress(ConnectionError):
            while (line := await reader.readline()).endswith(b"\n"):
                if isinstance(message := decode(line), Ping):
                    watchdog.responded()
                else:
                    self._receive(number, message)
        served = self._serving.pop(number, None) is not None
        del self._controls[number]
        for port in self._ports:
            self._set_listening(number, Listening(port, False))
        writer.close()
        code = await child.wait()
        watching.cancel()
        del self._children[number]
        seconds, is_new = time.monotonic() - began, not self._inventory.has_identifier(number)
        timed_out = is_new and number != self._seed_joiner and 1000 * seconds >= self._machine.start_timeout_ms
        return Exit(code, seconds, served, assignment.joins and timed_out, is_new and not self._has_served)

    async def _kill_if_hung(self, number: int, pid: int, watchdog: Watchdog) -> None:
        activity = ProcessActivity(pid)
        while self._machine.hang_timeout_ms and self._stop_code is None:
            if not watchdog.silent_ms and number in self._controls:  # one ping at a time cannot fill the socket
                self._controls[number].write(encode(Ping()))
            if watchdog.is_hung(is_working=activity.is_working(), is_serving=number in self._serving):
                logger.error("process %d has not responded for %d s; killing it", number, watchdog.silent_ms // 1000)
                with suppress(ProcessLookupError):
                    os.kill(pid, signal.SIGKILL)
                return
            await asyncio.sleep(CHECK_INTERVAL_MS / 1000)

    async def _spawn(self, assignment: Assignment, control: int) -> asyncio.subprocess.Process:
        channels = {port: shared.channel_of(assignment.number) for port, shared in self._ports.items()}
        assignment = msgspec.structs.replace(assignment, control=control, channels=channels)
        environment = {
            **os.environ,
            **({"PYTHONPATH": str(CHECKOUT)} if CHECKOUT else {}),
            ASSIGNMENT_VARIABLE: msgspec.json.encode(assignment).decode(),
        }
        return await asyncio.create_subprocess_exec(
            *(sys.executable, "-P", "-m", "iotdb_cluster", "node", *self._words),
            env=environment,
            stdin=asyncio.subprocess.DEVNULL,
            pass_fds=(control, *channels.values()),
        )

    def _receive(self, number: int, message: Message) -> None:
        if isinstance(message, Serving):
            self._serving[number], self._has_served = message, True
            self._notify()
        elif isinstance(message, Listening):
            self._set_listening(number, message)
        else:
            for other, control in self._controls.items():
                if other != number:
                    control.write(encode(message))

    def _set_listening(self, number: int, message: Listening) -> None:
        if not self._is_open and message.port != self._machine.web_port:  # health checks must not wait
            self._held[number, message.port] = message
            self._notify()
            return
        port = self._ports[message.port]
        if not message.accepts:
            port.remove(number)
            return
        try:
            port.add(number)
        except OSError as error:
            if message.port == self._machine.address.client_port:
                logger.error("cannot open the client port %d: %s", message.port, error)
                self.stop(BAD_ARGUMENTS)
            else:
                logger.warning("cannot open port %d: %s; running without it", message.port, error)


def _describe(code: int) -> str:
    return f"was killed by signal {-code}" if code < 0 else f"exited with code {code}"
