"""Decides how each process of a machine enters the cluster: as a member, an initial member or a new one."""

from __future__ import annotations

from collections.abc import Mapping

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.server.processes.layout import address_of
from iotdb_cluster.server.processes.protocol import Assignment, Serving


def direct_start(
    machine: Settings, number: int, count: int, local_initial_members: int, *, restart: bool
) -> Assignment:
    """Return the assignment of a process that does not depend on the other processes of its machine.

    `--accept-loss` applies to one start, so a restart by the supervisor does not repeat it.
    """
    return Assignment(
        number=number,
        count=count,
        seeds=tuple(range(1, local_initial_members + 1)),
        joins=machine.joins,
        replaces=machine.replaces,
        accept_loss=machine.accept_loss and not restart,
    )


def sponsored_join(
    machine: Settings, number: int, count: int, serving: Mapping[int, Serving], *, first: bool
) -> Assignment:
    """Return the assignment of a new process that joins through the processes of its machine that are `serving`.

    With `--replace`, it replaces the member that had its address. Failing that, the `first` new process of the machine
    replaces the named member.
    """
    cluster = list(serving.values())[-1]
    replaces = 0
    if machine.replaces:
        replaces = cluster.members.get(address_of(machine, number).name, 0)
        local = {cluster.members.get(address_of(machine, other).name) for other in range(1, count + 1)}
        if not replaces and first and machine.replaces in set(cluster.members.values()) - local:
            replaces = machine.replaces
    return Assignment(
        number=number,
        count=count,
        seeds=tuple(sorted(serving)),
        joins=True,
        replaces=replaces,
        accept_loss=machine.accept_loss and replaces != 0,
        replication=cluster.replication,
    )
