"""The outcome of an entry, and the refusals that coordinators treat differently.

* `Moved` and `StaleSchema` (in `common.errors`) are final for the request id, as epochs and floors only grow. The
  coordinator plans the rows again, under new ids.
* `NotReady` is not final: the same entry may be accepted once the group has the slot's epoch or the shard is open. The
  request must be retried under the *same* id, or it might take effect twice.
* `Retiring` is not final either: the series are being deleted. The leader waits for that, up to the write timeout.
* `StaleRequest`: the request is from an earlier start of its node, or the node no longer waits for it. It has no effect
  now, but an earlier attempt may have had one.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status


@dataclass(frozen=True, slots=True)
class EntryResult:
    """The outcome of an entry: a JSON value, or the error for which it was refused entirely."""

    value: Any = None
    error: CallerError | None = None


DONE = EntryResult("done")  # applied, now or earlier under the same request id


def invalid_entry(message: str) -> CallerError:
    """Return the refusal of an entry that is malformed."""
    return CallerError(Status.EXECUTE_STATEMENT_ERROR, message)


class NotReady(CallerError):
    """The group cannot accept the entry yet. Retry with the same request id.

    If `shard_closed` is set, open the shard first.
    """

    def __init__(self, message: str, shard_closed: bool = False) -> None:
        super().__init__(Status.PARTITION_NOT_READY, message)
        self.shard_closed = shard_closed


class Retiring(CallerError):
    """Series of the request are being deleted by intent `number`. Retry when that delete has finished.

    `partitions` has the keys of all shards that the delete affects, whether or not they have applied it.
    """

    def __init__(self, message: str, number: int, partitions: tuple[int, ...]) -> None:
        super().__init__(Status.WRITE_PROCESS_ERROR, message)
        self.number = number
        self.partitions = partitions


class StaleRequest(CallerError):
    """The request is from an earlier start of its node, or the node no longer waits for it: it has no effect."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.TIME_OUT, message)
