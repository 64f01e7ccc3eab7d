"""Derives a node's memory accounts, and the defaults of their keys, from its memory. See docs/design/memory.md."""

from __future__ import annotations

from collections.abc import Callable

from iotdb_cluster.cluster.config.settings import Settings
from iotdb_cluster.common.budget_accounts import UNLIMITED, BudgetAccount
from iotdb_cluster.common.limits import GIB, MIB, NODE_QUERY_MEMORY_BYTES
from iotdb_cluster.common.warning_text import WarningText

MEMTABLE_BYTES_MIN = 64 * MIB  # the lowest default of memtable_memory_mb
MARGIN_DIVISOR = 5  # a fifth of the limit is kept for libraries, writes and growth between checks, ...
MARGIN_BYTES_MAX = GIB  # ... but no more than this
GUARANTEE_BYTES_MIN = 16 * MIB  # several log entries, so that a node with very little memory still accepts writes
NODE_BYTES_MIN = 256 * MIB  # an idle node needs most of this
USABLE_SHARE_MIN = 0.9  # of node_memory_mb; the kernel keeps a part of a machine's nominal memory


def memory_limit(configured_bytes: int, usable_bytes: int) -> int:
    """Return the lower of `node_memory_mb` and the limit of the machine or control group. In all three, 0 is none."""
    return configured_bytes if 0 < configured_bytes < usable_bytes else usable_bytes or configured_bytes


def default_memtable_bytes(node_bytes: int) -> int:
    return max(MEMTABLE_BYTES_MIN, node_bytes // 4 // MIB * MIB)


def default_query_bytes(node_bytes: int) -> int:
    return max(NODE_QUERY_MEMORY_BYTES, node_bytes // 4 // MIB * MIB)


class NodeMemory:
    """The accounts of one node. Their limits follow the settings, also after LOAD CONFIGURATION.

    The owner of each account sets its `measure`. Without a memory limit, only the keys limit the accounts.
    """

    def __init__(self, settings: Settings, usable_bytes: int = 0) -> None:
        self._settings = settings
        self._usable_bytes = usable_bytes
        root = self.root = BudgetAccount("node", self._budget_bytes)

        def share(divisor: int) -> Callable[[], int]:
            return lambda: max(GUARANTEE_BYTES_MIN, self._budget_bytes() // divisor)

        self.queries = root.add_child("queries", lambda: settings.node_query_memory_bytes, share(6))
        self.memtables = root.add_child("memtables", lambda: settings.memtable_bytes_max, share(12))
        self.buffers = root.add_child("buffers", self._buffer_bytes, share(12))
        self.caches = root.add_child("caches", share(2), share(12))
        self.log = root.add_child("log", lambda: settings.log_cache_bytes, share(24))
        self.caches.is_reclaimable = True
        self.log.is_reclaimable = True
        self.reclaimable_bytes = 0  # what the caches and the log held beyond their guarantees at the last check

    @property
    def limit_bytes(self) -> int:
        """The memory limit of the process; 0 if it has none."""
        return memory_limit(self._settings.node_memory_bytes, self._usable_bytes)

    @property
    def margin_bytes(self) -> int:
        """The distance from the memory limit at which queries are cancelled."""
        return min(self.limit_bytes // MARGIN_DIVISOR, MARGIN_BYTES_MAX)

    def _budget_bytes(self) -> int:
        """Return the limit for all accounts. The rest is for the interpreter, libraries, schemas and connections."""
        return self.limit_bytes * 3 // 4 or UNLIMITED

    def _buffer_bytes(self) -> int:
        return max(self._budget_bytes() // 4, self._settings.client_buffer_bytes * 3 // 2)

    def warnings(self) -> list[WarningText]:
        """Return a warning, with its remedy, for each memory key that is probably a mistake."""
        configured = self._settings.node_memory_bytes
        warnings = [WarningText(text)] if (text := self._overcommitment()) else []
        if 0 < configured < NODE_BYTES_MIN:
            warnings.append(
                WarningText(
                    f"node_memory_mb leaves this node only {configured // MIB} MiB, so queries and writes may be "
                    "refused: the unit is MiB, and each process should have 1024"
                )
            )
        elif 0 < self._usable_bytes < configured * USABLE_SHARE_MIN:
            warnings.append(
                WarningText(
                    f"node_memory_mb is {configured // MIB}, but the machine, container or service has only "
                    f"{self._usable_bytes // MIB} MiB, which applies instead: lower the key, or raise that limit"
                )
            )
        return warnings

    def _overcommitment(self) -> str:
        """Return a warning if keys were raised so far that they cannot all be honoured at once, or else ""."""
        settings, limit = self._settings, self.limit_bytes
        keys = {
            "memtable_memory_mb": (settings.memtable_bytes_max, default_memtable_bytes(limit)),
            "node_query_memory_mb": (settings.node_query_memory_bytes, default_query_bytes(limit)),
        }
        if settings.client_buffer_bytes > Settings.client_buffer_bytes:
            keys["client_buffer_memory_mb"] = settings.client_buffer_bytes, 0
        if settings.log_cache_bytes > Settings.log_memory_bytes:
            key = "raft_log_memory_proportion" if settings.log_memory_proportion else "max_memory_size_for_raft_log"
            keys[key] = settings.log_cache_bytes, 0
        total = sum(size for size, _ in keys.values())
        if total <= self._budget_bytes() or all(size <= default for size, default in keys.values()):
            return ""
        parts = ", ".join(f"{key}: {size // MIB} MiB" for key, (size, _) in keys.items())
        return (
            f"the memory keys add up to {total // MIB} MiB ({parts}), but a node with {limit // MIB} MiB has a budget "
            f"of {self._budget_bytes() // MIB} MiB, so work may wait before it reaches them: lower these keys, or give "
            "the node more memory (node_memory_mb)"
        )
