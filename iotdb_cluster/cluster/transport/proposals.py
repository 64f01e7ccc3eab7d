"""Proposing entries at the leader of a group, with retries under the same request id, until the outcome is known."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from typing import Any, TypeAlias

from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.failures import error_of
from iotdb_cluster.cluster.transport.leaders import Leaders
from iotdb_cluster.cluster.transport.messages import PROPOSE, PROPOSE_TOGETHER
from iotdb_cluster.cluster.transport.methods import Method
from iotdb_cluster.cluster.transport.request_ids import RequestIds
from iotdb_cluster.common.columns import Block
from iotdb_cluster.common.errors import CallerError, Moved, NotLeader, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.outcomes import NotReady, Retiring

Outcomes: TypeAlias = list[tuple[Any, CallerError | None]]  # (value, error) for each entry
BlocksByUnit: TypeAlias = Sequence[Sequence[Block]]
Here: TypeAlias = Callable[[int, Sequence[bytes], Sequence[BlocksByUnit], Deadline], Awaitable[Outcomes | None]]
GROUP = struct.Struct(">I")  # in front of a proposed entry
PAUSE_MS_FIRST = 5
PAUSE_MS_MAX = 100
# the status of an entry that has not been proposed yet
_NOT_ASKED = NotLeader(0, "the request was not sent to the group")


@dataclass(slots=True)
class _Doubt:
    """A mutable flag that is set once an attempt may have taken effect without returning a response."""

    open: bool = False


class Step(Enum):
    """The action that a writer takes after an entry is refused."""

    ASK = "find the leader, and propose the same entry again"
    WAIT = "the same after a pause"
    OPEN = "the same after opening the unit"
    PLAN = "it can never be taken: its rows may be planned again, under a new id"
    END = "tell the caller"


_STEPS: dict[type[CallerError], Step] = {
    NotLeader: Step.ASK,
    OutcomeUnknown: Step.ASK,
    NotReady: Step.WAIT,
    Retiring: Step.WAIT,
    Moved: Step.PLAN,
    StaleSchema: Step.PLAN,
}


def step_after(refusal: CallerError) -> Step:
    """Return what a writer should do after this refusal of an entry."""
    if isinstance(refusal, NotReady) and refusal.unit_closed:
        return Step.OPEN
    if refusal.code == Status.STORAGE_GROUP_NOT_EXIST:
        return Step.PLAN
    return _STEPS.get(type(refusal), Step.END)


@dataclass(frozen=True, slots=True)
class ProposedEntry:
    """An entry to propose. `payload(request_id)` returns its bytes under that request id.

    An insert has `open_shard`, which opens closed shards, and the `blocks` from which it is built. A `divisible` entry
    is refused instead of waiting for a shard, so that the other writes in it can proceed. A different `method` is
    allowed only for `propose_once`, without `blocks`.
    """

    payload: Callable[[RequestId], bytes]
    open_unit: Callable[[], Awaitable[None]] | None = None
    blocks: BlocksByUnit | None = None
    divisible: bool = False
    method: Method[memoryview, Any] = PROPOSE


class Proposals:
    """A client that proposes entries to the current leader of a group and retries them safely."""

    def __init__(self, calls: Calls, leaders: Leaders, requests: RequestIds) -> None:
        self._calls = calls
        self._leaders = leaders
        self._requests = requests
        self.here: Here | None = None  # fast path for inserts if this node leads; set by `serving`

    async def propose_once(self, group: Callable[[], int], entry: ProposedEntry, deadline: Deadline) -> Any:
        """Propose an entry under a new request id, and retry with that id until the outcome is known or time runs out.

        The id is also kept after opening a closed shard: an earlier attempt may still be in flight, and with a second
        id both would take effect. Raises the group's refusal, or `OutcomeUnknown` at the deadline.
        """
        return _value((await self.propose_together(group, (entry,), deadline))[0])

    async def propose_when_ready(self, group: Callable[[], int], payload: bytes, deadline: Deadline) -> Any:
        """Propose an encoded entry, retrying while the group is not ready for it or is deleting its series."""
        return _value(await self._settled(_NOT_ASKED, _Doubt(), group, payload, None, deadline))

    async def propose_together(
        self, group: Callable[[], int], entries: Sequence[ProposedEntry], deadline: Deadline
    ) -> list[Any | CallerError]:
        """Propose several entries to one group like `propose_once`, and return the value or error of each.

        The first attempt sends all of them in one call.
        """
        requests: list[RequestId] = []
        try:
            requests.extend([self._requests.take() for _ in entries])
            payloads = [entry.payload(request) for entry, request in zip(entries, requests, strict=True)]
            outcomes, in_doubt = await self._first_attempt(group(), payloads, entries, deadline)
            for at, outcome in enumerate(outcomes):
                if isinstance(outcome, CallerError):
                    doubt = _Doubt(in_doubt or isinstance(outcome, OutcomeUnknown))
                    final = await self._settled(outcome, doubt, group, payloads[at], entries[at], deadline)
                    outcomes[at] = _as_told(final, doubt)
            return outcomes
        except CallerError as error:
            return [error] * len(entries)
        finally:
            for request in requests:
                self._requests.finish(request)

    async def _first_attempt(
        self, group: int, payloads: Sequence[bytes], entries: Sequence[ProposedEntry], deadline: Deadline
    ) -> tuple[list[Any | CallerError], bool]:
        """Propose entries locally or in one call. Return their outcomes, and whether any attempt is in doubt."""
        if self.here is not None:
            blocks = [entry.blocks for entry in entries if entry.blocks is not None]
            taken = await self.here(group, payloads, blocks, deadline) if len(blocks) == len(entries) else None
            if taken is not None:
                return [value if error is None else error for value, error in taken], False
        if len(entries) == 1:
            return [_NOT_ASKED], False
        doubt = _Doubt()
        body = GROUP.pack(group) + pack(None, payloads)
        answer = await self._ask(PROPOSE_TOGETHER, group, body, doubt, deadline)
        return [value if failure is None else error_of(failure) for value, failure in answer], doubt.open

    async def _ask(self, method: Method[Any, Any], group: int, body: bytes, doubt: _Doubt, deadline: Deadline) -> Any:
        """Call the group's leader and return its response. Sets `doubt` if any attempt got no response."""

        async def attempt(node: int, within: Deadline) -> Any:
            try:
                return await self._calls.call(node, method, body, within)
            except (OutcomeUnknown, asyncio.CancelledError):  # cancelled: another node has taken over leadership
                doubt.open = True
                raise

        return await self._leaders.run(group, attempt, deadline, repeatable=True)

    async def _settled(
        self,
        refusal: CallerError,
        doubt: _Doubt,
        group: Callable[[], int],
        payload: bytes,
        entry: ProposedEntry | None,
        deadline: Deadline,
    ) -> Any | CallerError:
        """Retry an entry under its request id for as long as `step_after` allows, and return its value or error.

        `refusal` is the error of the first attempt.
        """
        pause_ms = float(PAUSE_MS_FIRST)
        step = step_after(refusal)
        open_unit, divisible = (None, False) if entry is None else (entry.open_unit, entry.divisible)
        method = PROPOSE if entry is None else entry.method
        while step in (Step.ASK, Step.WAIT, Step.OPEN):
            if divisible and step is not Step.ASK and not doubt.open:
                break
            opening = step is Step.OPEN
            try:
                if opening:
                    if open_unit is None or deadline.passed:
                        break
                    await open_unit()
                    opening = False
                elif step is Step.WAIT:
                    if deadline.left_ms <= pause_ms:
                        refusal = CallerError(Status.TIME_OUT, f"timed out while waiting: {refusal.message}")
                        break
                    deadline.waits.add(refusal.message, pause_ms)
                    await asyncio.sleep(pause_ms / 1000)
                    pause_ms = min(pause_ms * 2, PAUSE_MS_MAX)
                number = group()
                return await self._ask(method, number, GROUP.pack(number) + payload, doubt, deadline)
            except CallerError as error:
                refusal, step = error, step_after(error)
            if step is Step.ASK:  # the leader search has already run until the deadline
                break
            if step is Step.PLAN and opening and doubt.open:
                step = (
                    Step.WAIT
                )  # an earlier attempt may be in the group's log, so only the group can finally refuse the entry
            if type(refusal) is CallerError and refusal.code == Status.TIME_OUT:
                refusal = OutcomeUnknown(refusal.message)
        return refusal


def _as_told(outcome: Any | CallerError, doubt: _Doubt) -> Any | CallerError:
    """Convert a refusal to OutcomeUnknown if an earlier attempt may have taken effect.

    Moved and StaleSchema are kept: they come from the series' owner, which would have recognised that attempt.
    """
    if not doubt.open or not isinstance(outcome, CallerError):
        return outcome
    if isinstance(outcome, OutcomeUnknown | Moved | StaleSchema):
        return outcome
    return OutcomeUnknown(f"the request may have taken effect; a retry was refused: {outcome.message}")


def _value(outcome: Any | CallerError) -> Any:
    if isinstance(outcome, CallerError):
        raise outcome
    return outcome
