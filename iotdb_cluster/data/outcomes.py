"""The outcome of an entry, and the refusals that coordinators treat differently.

* `Moved` and `StaleSchema` (in `errors`) are final for the request id, as epochs and floors only grow. The coordinator
  plans the rows again, under new ids.
* `NotReady` is not final: the same entry may be accepted later, when the group knows the slot's epoch or the unit is
  open. Until then the request must be repeated under the *same* id: under a new one it might take effect twice.
* `Retiring` is not final either: the series are being deleted. The leader waits for that, up to the write timeout.
* `StaleRequest`: the request is from an earlier start of its node, or the node no longer waits for it. It has no effect
  now; whether it had one before is not said.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status


@dataclass(frozen=True, slots=True)
class Result:
    """The outcome of an entry: a JSON value, or the error for which it was refused entirely."""

    value: Any = None
    error: CallerError | None = None


DONE = Result("done")  # applied, now or earlier under the same request id


class NotReady(CallerError):
    """Repeat later under the same request id. `unit_closed`: the unit has to be opened first."""

    def __init__(self, message: str, unit_closed: bool = False) -> None:
        super().__init__(Status.PARTITION_NOT_READY, message)
        self.unit_closed = unit_closed


class Retiring(CallerError):
    """Series of the request are being deleted by intent `number`: repeat when it is retired.

    `partitions` are all that the delete concerns, whether they have applied it or not.
    """

    def __init__(self, message: str, number: int, partitions: tuple[int, ...]) -> None:
        super().__init__(Status.WRITE_PROCESS_ERROR, message)
        self.number = number
        self.partitions = partitions


class StaleRequest(CallerError):
    """The request is from an earlier start of its node, or the node no longer waits for it: it has no effect."""

    def __init__(self, message: str) -> None:
        super().__init__(Status.TIME_OUT, message)
