"""Stops the start of a node that needs other machines, but has nothing with which they could prove who they are.

Without a secret or TLS, a node accepts only peers of its own user and machine, so it would run but never reach them.
This check only reads, so that an upgraded node can still return to its previous release.
"""

from __future__ import annotations

from iotdb_cluster.cluster.config import BadConfiguration, Settings, is_loopback
from iotdb_cluster.cluster.log.evidence_file import peers_file
from iotdb_cluster.cluster.log.identity import read_identity
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.runtime.world import RealFileSystem
from iotdb_cluster.server.command_names import name_of
from iotdb_cluster.server.credentials import SECRET_FILE
from iotdb_cluster.server.memory import usable_bytes, usable_cores
from iotdb_cluster.server.processes import layout
from iotdb_cluster.server.processes.inventory import ProcessInventory


def check_peer_security(machine: Settings) -> None:
    """Raise BadConfiguration if the cluster extends beyond this machine's processes and lacks a secret and TLS."""
    if machine.credentials.authenticates_peers or machine.internal_security_optional:
        return
    if is_loopback(machine.address.host):
        return
    inventory = ProcessInventory(machine)
    count = max(machine.processes or layout.auto_count(usable_cores(), usable_bytes()), inventory.required_count())
    if layout.is_whole_cluster(machine, count) and not _knows_other_members(inventory, count):
        return
    advice = (
        f"If another machine has the file {SECRET_FILE} in its configuration directory, copy it to this one. Otherwise "
        f"create it with `{name_of('secret')}` on one machine, and copy it to all others."
    )
    if not inventory.is_new():
        advice += (
            " While any member runs without it, also set internal_security_optional=true. If clients on other machines "
            "use the default password, give them another one first."
        )
    raise BadConfiguration(
        f"a cluster of several machines needs a secret, or anyone who can reach {machine.address.host} could join it. "
        f"{advice} Nothing was changed; see docs/security.md, The cluster secret"
    )


def _knows_other_members(inventory: ProcessInventory, count: int) -> bool:
    """Return whether the first `count` processes have seen other members. The seed list omits those that joined."""
    files, machine = RealFileSystem(), inventory.machine
    own: set[int] = set()
    seen: set[int] = set()
    for number in range(1, count + 1):
        try:
            identity = read_identity(files, layout.directory_of(machine, machine.wal_path, number))
            if identity is not None and identity.identifier:
                own.add(identity.identifier)
                if not inventory.is_removed(number):
                    seen.update(
                        peers_file(files, layout.directory_of(machine, machine.system_path, number)).read() or ()
                    )
        except CorruptData, OSError:  # the process reports it when it starts
            continue
    return len(seen - own) > count - len(own)  # a process that has lost its identity may be one of those seen
