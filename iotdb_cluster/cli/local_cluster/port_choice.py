"""Chooses substitutes for the ports of a local cluster's new nodes, when their usual ports are held."""

from __future__ import annotations

from collections.abc import Collection
from itertools import chain
from typing import NamedTuple

from iotdb_cluster.server.ports import port_taken

SUBSTITUTE_PORTS = range(28_000, 31_000)  # below Linux's ephemeral range, so that no outgoing connection gets one


class PortRange(NamedTuple):
    """The ports of one configuration key: that of the first node, and how many consecutive ports a node uses."""

    first: int
    width: int


PORT_RANGES = {
    "internal_meta_port": PortRange(9003, 2),
    "internal_data_port": PortRange(40010, 2),
    "cluster_rpc_port": PortRange(55560, 1),
    "nodetool_port": PortRange(31999, 1),
    "web_port": PortRange(18080, 1),
}


def usual_port(key: str, number: int, offset: int) -> int:
    """Return the port that node `number` has for a configuration key, unless it has a substitute."""
    first, width = PORT_RANGES[key]
    return first + width * (number - 1) + offset


def ports_from(key: str, port: int) -> range:
    """Return all ports that a node uses if a configuration key has the value `port`."""
    return range(port, port + PORT_RANGES[key].width)


def free_substitute(key: str, usual: int, reserved: Collection[int]) -> int | None:
    """Return a value for a configuration key whose ports are free and not `reserved`, or None if there is none."""
    start = usual % len(SUBSTITUTE_PORTS)  # clusters with different offsets get different substitutes
    for candidate in chain(SUBSTITUTE_PORTS[start:], SUBSTITUTE_PORTS[:start]):
        if not any(port in reserved or port_taken(port) for port in ports_from(key, candidate)):
            return candidate
    return None
