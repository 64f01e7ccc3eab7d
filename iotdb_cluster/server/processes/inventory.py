"""Determines the cluster membership of a machine's processes from their data directories.

Besides a node's own files, its system directory can hold two markers, which are deleted together with its data:

* `founder`: the process is an initial member of the cluster. The content is the number of initial members if they are
  all on this machine, otherwise 0. It keeps the seed list stable if the number of processes changes later.
* `removed`: the cluster has removed the process.
"""

from __future__ import annotations

import os
from dataclasses import dataclass
from pathlib import Path

from iotdb_cluster.cluster.config import Settings
from iotdb_cluster.cluster.log.identity import read_identity
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.limits import PROCESSES_MAX
from iotdb_cluster.runtime.world import RealFileSystem, make_durable_directories, replace_file
from iotdb_cluster.server.homes import REMOVED_FILE
from iotdb_cluster.server.processes.layout import address_of, directory_of, is_whole_cluster

INITIAL_MEMBER_FILE = "founder"
NUMBERS = range(1, PROCESSES_MAX + 1)


class StrandedData(Exception):
    """The machine has data of more processes than it is configured to run."""


@dataclass(frozen=True, slots=True)
class ProcessInventory:
    """The membership state of a machine's processes, read from disk on every call.

    Checks of a single process never raise, so that its disk cannot stop the others.
    """

    machine: Settings

    def _marker(self, number: int, name: str) -> Path:
        return Path(directory_of(self.machine, self.machine.system_path, number), name)

    def has_identifier(self, number: int) -> bool:
        """Return whether the process has ever been a member of a cluster."""
        try:
            identity = read_identity(RealFileSystem(), directory_of(self.machine, self.machine.wal_path, number))
        except CorruptData, OSError:  # the process reports it when it starts
            return True
        return identity is not None and identity.identifier != 0

    def is_removed(self, number: int) -> bool:
        return os.path.exists(self._marker(number, REMOVED_FILE))

    def needs_admission(self, number: int) -> bool:
        """Return whether the process has to join the cluster."""
        return not self.has_identifier(number) and not os.path.exists(self._marker(number, INITIAL_MEMBER_FILE))

    def local_initial_members(self) -> int:
        """Return the number of initial members if all of them are on this machine, otherwise 0."""
        for path in (self._marker(number, INITIAL_MEMBER_FILE) for number in NUMBERS):
            if path.exists() and (text := path.read_bytes().strip()).isdigit():
                return int(text)
        return 0

    def is_new(self) -> bool:
        return not any(map(self.has_identifier, NUMBERS))

    def required_count(self) -> int:
        """Return the highest number of a process that the cluster relies on."""
        if self.is_new():
            return 0
        members = [number for number in NUMBERS if not self.needs_admission(number) and not self.is_removed(number)]
        return max(members, default=0)

    def check_count(self, count: int) -> None:
        """Raise StrandedData if `count` processes would leave a member of the cluster stopped."""
        required = self.required_count()
        if required > count:
            address = address_of(self.machine, required)
            raise StrandedData(
                f"processes={count}, but process {required} is a member of the cluster and has data in "
                f"{directory_of(self.machine, self.machine.data_paths[0], required)}. Start with --processes "
                f"{required}. To run fewer, remove the last ones while they run (iotdb remove {address.host} "
                f"{address.meta_port}), then lower the number"
            )

    def choose_initial_members(self, count: int) -> None:
        """On a machine without members, record which of the first `count` processes bootstrap the cluster."""
        if not self.is_new():
            return
        files, machine = RealFileSystem(), self.machine
        local = count if is_whole_cluster(machine, count) else 0
        seeds = {seed.name for seed in machine.seeds}
        for number in NUMBERS:
            path = self._marker(number, INITIAL_MEMBER_FILE)
            if number <= count and not machine.joins and (local or address_of(machine, number).name in seeds):
                make_durable_directories(files, str(path.parent))
                replace_file(files, str(path), f"{local}\n".encode())
            elif path.exists():  # from a start that did not get as far as forming a cluster
                path.unlink()
                files.sync_directory(str(path.parent))
