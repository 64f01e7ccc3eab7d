"""What a replica knows about the prospects of its corrupt shards, for errors and for `iotdb doctor`."""

from __future__ import annotations

from collections import deque
from collections.abc import Container, Iterator
from dataclasses import dataclass, field

from iotdb_cluster.common.findings import NO_INTACT_COPY, Finding
from iotdb_cluster.storage import ShardId

NO_COPY_REMEDY = "Put back the file, or accept the loss and restore a backup: see docs/recovery.md, A lost data file"
SALVAGES_SHOWN_MAX = 100


@dataclass(slots=True)
class ReplicaDamage:
    """The state of the repairs of one replica."""

    # The shards that the last attempt could not repair, with the other nodes that may still have an intact copy.
    unrepaired: dict[ShardId, list[int]] = field(default_factory=dict)
    # The shards that were corrupt at a start with --accept-loss. It does not cover damage that is found later.
    accepted: set[ShardId] = field(default_factory=set)
    salvaged: deque[str] = field(default_factory=lambda: deque(maxlen=SALVAGES_SHOWN_MAX))  # what each has lost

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

    def findings(self) -> Iterator[Finding]:
        """Yield a finding for each shard that this replica has salvaged."""
        remedy = "restart without --accept-loss, and copy any missing points from a backup; see docs/recovery.md"
        return (Finding(False, text, remedy) for text in self.salvaged)
