"""An open delete in the state of its schema slot."""

from __future__ import annotations

from dataclasses import dataclass

from iotdb_cluster.data.entries import DeleteIntent


@dataclass(slots=True)
class Intent:
    """A delete that has started in a database's schema slot and is not finished yet.

    `partitions` maps the key of each affected shard to the number of the previous intent there. `request` is the (node,
    start, sequence) of the request that began it.
    """

    number: int
    delete: DeleteIntent
    partitions: dict[int, int]
    request: tuple[int, int, int]
