"""The messages between the supervisor and its processes.

A process gets its `Assignment` in an environment variable. Messages are lines of JSON on a socket pair. If the socket
closes, the supervisor has died.
"""

from __future__ import annotations

from dataclasses import replace

import msgspec

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.server.processes.layout import address_of, process_settings

ASSIGNMENT_VARIABLE = "IOTDB_PROCESS"
MESSAGE_BYTES_MAX = 1 << 20
STOP_S_MAX = 25  # a process that takes longer to stop is killed, which loses nothing


class Assignment(msgspec.Struct, frozen=True, kw_only=True):
    """The parameters with which the supervisor starts a process."""

    number: int
    count: int
    control: int = -1  # file descriptor of the socket for messages
    channels: dict[int, int] = {}  # by shared port: file descriptor of the socket on which its connections arrive
    seeds: tuple[int, ...] = ()  # numbers of the local processes that replace the configured seed nodes
    joins: bool = False
    replaces: int = 0
    accept_loss: bool = False
    replication: int = 0  # the cluster's current value, which a new member must match; 0: as configured

    def settings(self, machine: Settings) -> Settings:
        """Return the settings of this process."""
        return replace(
            process_settings(machine, self.number, self.count),
            seeds=tuple(address_of(machine, number) for number in self.seeds) or machine.seeds,
            joins=self.joins,
            replaces=self.replaces,
            accept_loss=self.accept_loss,
            replication=self.replication or machine.replication,
        )


class Listening(msgspec.Struct, tag=True):
    """Reports that a process starts or stops accepting the connections of a shared port."""

    port: int
    accepts: bool


class Serving(msgspec.Struct, tag=True):
    """Reports that a process serves clients. The fields describe the cluster, for processes that have yet to join."""

    replication: int
    members: dict[str, int]  # identifiers by host:meta_port


class Reload(msgspec.Struct, tag=True):
    """Requests a reload of the configuration. The supervisor sends it on SIGHUP, and relays it between processes."""


class Ping(msgspec.Struct, tag=True):
    """A liveness check that the supervisor sends and the process's event loop returns."""


type Message = Listening | Serving | Reload | Ping
_DECODER: msgspec.json.Decoder[Message] = msgspec.json.Decoder(Message)


def encode(message: Message) -> bytes:
    return msgspec.json.encode(message) + b"\n"


def decode(line: bytes) -> Message:
    return _DECODER.decode(line)
