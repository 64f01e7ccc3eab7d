"""What a replica knows about the prospects of its corrupt shards, for errors and for `iotdb doctor`."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from dataclasses import dataclass, field

from iotdb_cluster.common.findings import NO_INTACT_COPY, Finding
from iotdb_cluster.common.time_units import DAY_MS
from iotdb_cluster.storage import ShardId, Store

NO_COPY_REMEDY = "Put back the file, or accept the loss and restore a backup: see docs/recovery.md, A lost data file"
SALVAGES_SHOWN_MAX = 100
REPAIRS_SHOWN_MAX = 20
REPAIR_SHOWN_MS = DAY_MS  # how long `doctor` mentions a shard that was repaired because it lacked points


@dataclass(slots=True)
class ReplicaDamage:
    """The state of the repairs of one replica."""

    # The shards that the last attempt could not repair, with the other nodes that may still have an intact copy.
    unrepaired: dict[ShardId, list[int]] = field(default_factory=dict)
    # The shards that were corrupt at a start with --accept-loss. It does not cover damage that is found later.
    accepted: set[ShardId] = field(default_factory=set)
    salvaged: deque[str] = field(default_factory=lambda: deque(maxlen=SALVAGES_SHOWN_MAX))  # what each has lost
    # The shards that a majority has most recently outvoted, with their counts and the time.
    _outvoted: dict[ShardId, tuple[str, float]] = field(default_factory=dict)

    def record_outvoted(self, shard: ShardId, text: str, now_ms: float) -> None:
        self._outvoted[shard] = text, now_ms
        if len(self._outvoted) > REPAIRS_SHOWN_MAX:
            del self._outvoted[next(iter(self._outvoted))]

    def record_salvage(self, shard: ShardId, text: str) -> None:
        self._outvoted.pop(shard, None)
        self.salvaged.append(text)

    def retain(self, corrupt: Container[ShardId]) -> None:
        """Forget the shards that are no longer corrupt."""
        self.unrepaired = {shard: nodes for shard, nodes in self.unrepaired.items() if shard in corrupt}
        self.accepted = {shard for shard in self.accepted if shard in corrupt}

    def obstacle(self, shard: ShardId) -> str:
        """Return why a corrupt shard cannot be repaired, or "" if no reason is known."""
        nodes = self.unrepaired.get(shard)
        if not nodes:
            return "" if nodes is None else NO_INTACT_COPY
        return f"no copy could be fetched from node {' or '.join(map(str, nodes))} yet"

    def repair_findings(self, store: Store, now_ms: float) -> Iterator[Finding]:
        """Yield a finding for each recently outvoted shard whose repair has finished."""
        for shard, (text, outvoted_ms) in self._outvoted.items():
            if store.is_readable(shard) and now_ms - outvoted_ms <= REPAIR_SHOWN_MS:
                yield Finding.advice(f"repaired from the other replicas: {text}", "check this node's disk")

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each shard that this replica has salvaged."""
        remedy = "restart without --accept-loss, and copy any missing points from a backup; see docs/recovery.md"
        return (Finding.advice(text, remedy) for text in self.salvaged)
