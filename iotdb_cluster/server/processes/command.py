"""`iotdb node --processes N`: checks the machine, then runs the supervisor until SIGTERM or SIGINT."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import closing, suppress
from pathlib import Path

from iotdb_cluster.cluster.config import BadConfiguration, LoadedSettings, Settings
from iotdb_cluster.cluster.config.settings import AUTO_PROCESSES
from iotdb_cluster.common.limits import MIB
from iotdb_cluster.runtime.world import listening_socket
from iotdb_cluster.server import signals
from iotdb_cluster.server.arguments import NodeArguments
from iotdb_cluster.server.exit_codes import BAD_ARGUMENTS, DATA_UNUSABLE, DONE, REFUSED
from iotdb_cluster.server.homes import running_node
from iotdb_cluster.server.launch import run_in_home
from iotdb_cluster.server.memory import usable_bytes, usable_cores
from iotdb_cluster.server.ports import PAUSE_S, HeldPorts
from iotdb_cluster.server.processes import layout
from iotdb_cluster.server.processes.inventory import NUMBERS, ProcessInventory, StrandedData
from iotdb_cluster.server.processes.protocol import STOP_S_MAX
from iotdb_cluster.server.processes.supervisor import Supervisor, logger


def main(arguments: NodeArguments, loaded: LoadedSettings) -> int:
    """Run the supervisor until it stops, and return its exit code."""
    return run_in_home(arguments, loaded, lambda: _run(arguments, loaded.settings))


def _run(arguments: NodeArguments, machine: Settings) -> int:
    try:
        return asyncio.run(_supervise(arguments, machine))
    except BadConfiguration as error:
        logger.error("the processes cannot start: %s", error)
        return BAD_ARGUMENTS
    except (StrandedData, OSError) as error:
        logger.error("the data directory cannot be used: %s", error)
        return DATA_UNUSABLE


async def _supervise(arguments: NodeArguments, machine: Settings) -> int:
    loop = asyncio.get_running_loop()
    stop_requested: asyncio.Future[str] = loop.create_future()
    supervisor: Supervisor | None = None

    def request_stop(reason: str) -> None:
        logger.info("stopping: %s", reason)
        with suppress(RuntimeError):  # the loop is closed: the supervisor has ended by itself
            loop.call_soon_threadsafe(stop_requested.set_result, reason)

    def request_reload(reason: str) -> None:
        if supervisor is not None:  # otherwise the processes have yet to read the files
            logger.info("reloading the configuration: %s", reason)
            with suppress(RuntimeError):
                loop.call_soon_threadsafe(supervisor.reload)

    signals.watch(request_stop, request_reload)
    await _wait_for_orphans(arguments.home, stop_requested)
    inventory = ProcessInventory(machine)
    count = _process_count(inventory)
    numbers = [number for number in range(1, count + 1) if not inventory.is_removed(number)]
    if not numbers:
        logger.error("this machine was removed from the cluster; to join again, delete its data and use iotdb add")
        return REFUSED
    addresses = _required_addresses(machine, numbers, count)
    with closing(HeldPorts(addresses)) as held:  # also keeps outgoing connections off the ports of a restarting process
        await held.wait_until_free(stop_requested)
        if stop_requested.done():
            return DONE
        _check_free(addresses)
        inventory.choose_initial_members(count)
        _log_advice(machine, count, inventory)
        supervisor = Supervisor(machine, numbers, count, arguments.words)
        stop_requested.add_done_callback(lambda _: supervisor.stop())
        code = await supervisor.run()
    if code == DONE:
        logger.info("all processes have stopped")
    return code


async def _wait_for_orphans(home: Path, stop_requested: asyncio.Future[str]) -> None:
    """Wait for the processes of a supervisor that was killed, which stop by themselves."""
    deadline = time.monotonic() + STOP_S_MAX + 1
    for number in NUMBERS:
        while (pid := running_node(home, number)) is not None and not stop_requested.done():
            if time.monotonic() > deadline:
                raise BlockingIOError(
                    f"process {number} of an earlier supervisor is still running with pid {pid}: stop it"
                )
            await asyncio.wait([stop_requested], timeout=PAUSE_S)


def _process_count(inventory: ProcessInventory) -> int:
    """Return the number of processes to run. Raises BadConfiguration, StrandedData."""
    machine = inventory.machine
    count = machine.processes
    if count == AUTO_PROCESSES:
        count = max(layout.auto_count(usable_cores(), usable_bytes()), inventory.required_count())
    inventory.check_count(count)
    layout.check_port_ranges(machine, count)
    if machine.joins and inventory.is_new() and layout.is_whole_cluster(machine, count):
        raise BadConfiguration("seed_nodes names only this machine: to join a cluster, name one of its members")
    return count


def _required_addresses(machine: Settings, numbers: Sequence[int], count: int) -> list[tuple[str, int]]:
    own = [
        address for number in numbers for address in layout.own_ports(layout.process_settings(machine, number, count))
    ]
    return [(machine.client_listen_host, machine.address.client_port), *((host, port) for _, host, port in own)]


def _check_free(addresses: Sequence[tuple[str, int]]) -> None:
    for host, port in addresses:
        try:
            listening_socket(host, port).close()
        except OSError as error:
            raise BadConfiguration(
                f"cannot listen on port {port}: {error.strerror}; see docs/tools.md, Ports"
            ) from None


def _log_advice(machine: Settings, count: int, inventory: ProcessInventory) -> None:
    memory_bytes = layout.process_settings(machine, 1, count).node_memory_bytes
    logger.info("supervising %d processes, each with %d MiB of memory", count, memory_bytes // MIB)
    if memory_bytes < layout.PROCESS_MEMORY_BYTES:
        logger.warning(
            "only %d MiB of memory per process; 1 GiB is recommended: run fewer processes", memory_bytes // MIB
        )
    if inventory.is_new() and inventory.local_initial_members() > 1 and machine.replication > 1:
        logger.warning(
            "default_replica_num=%d keeps all replicas on this machine: that multiplies CPU and disk use, and does not "
            "protect against losing the machine. For the highest throughput, run: iotdb nodetool set-replication 1",
            machine.replication,
        )
