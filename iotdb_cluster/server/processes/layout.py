"""Derives the ports, directories and memory of each process from the machine's configuration.

Processes are numbered from 1. Process 1 keeps the configured internal ports and directories, so a node that ran alone
becomes process 1 without moving any data.
"""

from __future__ import annotations

from dataclasses import replace
from pathlib import PurePosixPath

from iotdb_cluster.cluster.config import BadConfiguration, NodeAddress, Settings
from iotdb_cluster.cluster.config.memory import MEMTABLE_BYTES_MIN, memory_limit
from iotdb_cluster.cluster.config.property_files import DEFAULT_SEEDS
from iotdb_cluster.common.limits import GIB, MIB
from iotdb_cluster.server.memory import usable_bytes

AUTO_PROCESSES_MAX = 32
PROCESS_MEMORY_BYTES = GIB  # the default limits of a node assume this much
PORT_MAX = 65_535


def auto_count(cores: int, memory_bytes: int) -> int:
    """Return the number of processes for `processes=auto`."""
    return max(1, min(cores, memory_bytes // PROCESS_MEMORY_BYTES, AUTO_PROCESSES_MAX))


def process_name(number: int) -> str:
    return f"process{number}"


def address_of(machine: Settings, number: int) -> NodeAddress:
    """Return the address that a process announces. All processes announce the shared client port."""
    first, step = machine.address, 2 * (number - 1)  # each internal port is followed by its heartbeat port
    return first._replace(meta_port=first.meta_port + step, data_port=first.data_port + step)


def directory_of(machine: Settings, path: str, number: int) -> str:
    """Return the directory that a process uses instead of the configured `path`.

    It is never a sibling of a configured directory, which may be a mount point or the only writable path.
    """
    if number == 1:
        return path
    configured = PurePosixPath(path)
    if configured.is_relative_to(machine.directory):
        return str(PurePosixPath(machine.directory, process_name(number), configured.relative_to(machine.directory)))
    return str(configured / process_name(number))


def is_whole_cluster(machine: Settings, count: int) -> bool:
    """Return whether the seed list names no other machine."""
    own = {address_of(machine, number).name for number in range(1, count + 1)}
    if machine.seeds == DEFAULT_SEEDS:
        return machine.address.name == DEFAULT_SEEDS[0].name
    return all(seed.name in own for seed in machine.seeds)


def process_settings(machine: Settings, number: int, count: int) -> Settings:
    """Return the settings of one of `count` processes."""

    def share(total: int, floor: int) -> int:
        return max(total // count // MIB * MIB, min(total, floor))

    query_floor = max(Settings.node_query_memory_bytes, machine.query_memory_bytes)
    return replace(
        machine,
        address=address_of(machine, number),
        nodetool_port=machine.nodetool_port + number - 1,
        web_port=machine.web_port + number,
        log_directory=directory_of(machine, machine.wal_path, number),
        system_directory=directory_of(machine, machine.system_path, number),
        data_directories=tuple(directory_of(machine, path, number) for path in machine.data_paths),
        memtable_bytes_max=share(machine.memtable_bytes_max, MEMTABLE_BYTES_MIN),
        node_query_memory_bytes=share(machine.node_query_memory_bytes, query_floor),
        node_memory_bytes=memory_limit(machine.node_memory_bytes, usable_bytes()) // count,
        log_memory_bytes=share(machine.log_memory_bytes, Settings.log_memory_bytes),
    )


def shared_ports(machine: Settings) -> dict[str, tuple[str, int]]:
    """Return the listen address of each port that the processes share, by configuration key."""
    return {
        "cluster_rpc_port": (machine.client_listen_host, machine.address.client_port),
        "web_port": (machine.web_listen_host, machine.web_port),
        **({"mqtt_port": (machine.mqtt_listen_host, machine.mqtt_port)} if machine.mqtt_enabled else {}),
        **({"influx_port": (machine.influx_listen_host, machine.influx_port)} if machine.influx_enabled else {}),
        **(
            {"postgres_port": (machine.postgres_listen_host, machine.postgres_port)} if machine.postgres_enabled else {}
        ),
    }


def own_ports(settings: Settings) -> list[tuple[str, str, int]]:
    """Return (configuration key, listen address, port) of each port that the process with these settings opens."""
    host, meta, data, _ = settings.address
    return [
        *(("internal_meta_port", host, port) for port in (meta, meta + 1)),
        *(("internal_data_port", host, port) for port in (data, data + 1)),
        ("nodetool_port", "127.0.0.1", settings.nodetool_port),
        ("web_port", settings.web_listen_host, settings.web_port),
    ]


def check_port_ranges(machine: Settings, count: int) -> None:
    """Raise BadConfiguration if the port ranges of `count` processes overlap or end above the highest port."""
    uses = [(key, port) for key, (_, port) in shared_ports(machine).items()]
    for number in range(1, count + 1):
        uses += [(key, port) for key, _, port in own_ports(process_settings(machine, number, count))]
    keys: dict[int, str] = {}
    for key, port in uses:
        if port > PORT_MAX:
            raise BadConfiguration(f"with {count} processes, the ports from {key} exceed {PORT_MAX}: lower it")
        if keys.setdefault(port, key) != key:
            raise BadConfiguration(
                f"with {count} processes, the ports from {keys[port]} and from {key} overlap at {port}: "
                "move them further apart"
            )
