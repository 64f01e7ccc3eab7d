"""Proposing entries at the leader of a group, with retries under the same request id, until the outcome is known."""

from __future__ import annotations

import asyncio
import struct
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from enum import Enum
from random import Random
from typing import Any

from iotdb_cluster.cluster.transport.calls import Calls, Deadline
from iotdb_cluster.cluster.transport.failures import error_of
from iotdb_cluster.cluster.transport.leaders import Leaders
from iotdb_cluster.cluster.transport.messages import PROPOSE, PROPOSE_TOGETHER
from iotdb_cluster.cluster.transport.methods import PeerMethod
from iotdb_cluster.common.backoff import Backoff
from iotdb_cluster.common.blocks import Block
from iotdb_cluster.common.errors import CallerError, Moved, NotLeader, OutcomeUnknown, StaleSchema, Status
from iotdb_cluster.common.limits import REQUESTS_AHEAD_MAX
from iotdb_cluster.common.packing import pack
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.bodies import EntryBody
from iotdb_cluster.data.entries import EntryHeader, encode
from iotdb_cluster.data.outcomes import NotReady, Retiring

type Outcomes = list[tuple[Any, CallerError | None]]  # (value, error) for each entry
type BlocksByShard = Sequence[Sequence[Block]]
type LocalProposer = Callable[[int, Sequence[bytes], Sequence[BlocksByShard], Deadline], Awaitable[Outcomes | None]]
GROUP_PREFIX = struct.Struct(">I")  # in front of a proposed entry
_BACKOFF = Backoff(first_ms=5, longest_ms=100)
# the status of an entry that has not been proposed yet
_NOT_SENT = NotLeader(0, "the request was not sent to the group")


class RequestIds:
    """An allocator of request ids that tracks the lowest sequence number still in use."""

    def __init__(self, node: int, start: int) -> None:
        self._node = node
        self.start = start
        self._next = 1
        self._low = 1
        self._finished: set[int] = set()

    def take(self) -> RequestId:
        """Allocate a request id.

        Raises CallerError 413 if the oldest open request is `REQUESTS_AHEAD_MAX` behind, as groups track no more ids.
        """
        if self._next - self._low >= REQUESTS_AHEAD_MAX:
            raise CallerError(
                Status.WRITE_PROCESS_REJECT,
                f"a request of this node is still pending after {REQUESTS_AHEAD_MAX} newer ones, try again",
            )
        sequence = self._next
        self._next += 1
        return RequestId(self._node, self.start, sequence, self._low)

    def finish(self, request: RequestId) -> None:
        """Release the id of a completed or abandoned request, which will not be retried."""
        if request.sequence == self._low:
            self._low += 1
            while self._low in self._finished:
                self._finished.remove(self._low)
                self._low += 1
        elif request.sequence > self._low:
            self._finished.add(request.sequence)

    @property
    def open(self) -> int:
        """The number of unfinished requests."""
        return self._next - self._low - len(self._finished)


@dataclass(slots=True)
class _Doubt:
    """A mutable flag that is set once an attempt may have taken effect without returning a response."""

    is_set: bool = False


class RetryStep(Enum):
    """The action that a writer takes after an entry is refused."""

    RESEND = "find the leader, and propose the same entry again"
    WAIT = "resend after a pause"
    OPEN = "resend after opening the shard"
    REPLAN = "the entry can never be accepted: plan its rows again under a new id"
    FAIL = "report the error to the caller"


_STEPS: dict[type[CallerError], RetryStep] = {
    NotLeader: RetryStep.RESEND,
    OutcomeUnknown: RetryStep.RESEND,
    NotReady: RetryStep.WAIT,
    Retiring: RetryStep.WAIT,
    Moved: RetryStep.REPLAN,
    StaleSchema: RetryStep.REPLAN,
}


def step_after(refusal: CallerError) -> RetryStep:
    """Return what a writer should do after this refusal of an entry."""
    if isinstance(refusal, NotReady) and refusal.shard_closed:
        return RetryStep.OPEN
    if refusal.code == Status.STORAGE_GROUP_NOT_EXIST:
        return RetryStep.REPLAN
    return _STEPS.get(type(refusal), RetryStep.FAIL)


@dataclass(frozen=True, slots=True)
class ProposedEntry:
    """An entry to propose. `payload(request_id)` returns its bytes under that request id.

    An insert has `open_shard`, which opens closed shards, and the `blocks` from which it is built. A `divisible` entry
    is refused instead of waiting for a shard, so that the other writes in it can proceed. An entry without
    `blocks` can have a different `method`. Unless it is proposed alone, it then needs a matching `joint_method`.
    """

    payload: Callable[[RequestId], bytes]
    open_shard: Callable[[], Awaitable[None]] | None = None
    blocks: BlocksByShard | None = None
    divisible: bool = False
    method: PeerMethod[memoryview, Any] = PROPOSE
    joint_method: PeerMethod[memoryview, Any] = PROPOSE_TOGETHER


class Proposals:
    """A client that proposes entries to the current leader of a group and retries them safely."""

    def __init__(self, calls: Calls, leaders: Leaders, requests: RequestIds, random: Random) -> None:
        self._calls = calls
        self._leaders = leaders
        self._requests = requests
        self._random = random
        self.propose_locally: LocalProposer | None = None  # fast path for inserts if this node leads; set by `serving`

    async def propose_body[Outcome](
        self, group: int, header: EntryHeader, body: EntryBody[Outcome], deadline: Deadline
    ) -> Outcome:
        """Propose an entry that is safe to apply twice, as in `propose_when_ready`, and return its outcome."""
        return body.read_outcome(await self.propose_when_ready(lambda: group, encode(header, body), deadline))

    async def propose_body_once[Outcome](
        self, group: int, body: EntryBody[Outcome], deadline: Deadline, database_id: int = 0
    ) -> Outcome:
        """Propose an entry that belongs to no slot, as in `propose_once`, and return its outcome."""
        entry = ProposedEntry(lambda request: encode(EntryHeader(request, database_id), body))
        return body.read_outcome(await self.propose_once(lambda: group, entry, deadline))

    async def propose_once(self, group: Callable[[], int], entry: ProposedEntry, deadline: Deadline) -> Any:
        """Propose an entry under a new request id, and retry with that id until the outcome is known or time runs out.

        The id is also kept after opening a closed shard: an earlier attempt may still be in flight, and with a second
        id both would take effect. Raises the group's refusal, or `OutcomeUnknown` at the deadline.
        """
        return _unwrap((await self.propose_together(group, (entry,), deadline))[0])

    async def propose_when_ready(self, group: Callable[[], int], payload: bytes, deadline: Deadline) -> Any:
        """Propose an encoded entry, retrying while the group is not ready for it or is deleting its series."""
        return _unwrap(await self._retry_until_final(_NOT_SENT, _Doubt(), group, payload, None, deadline))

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
            for index, outcome in enumerate(outcomes):
                if isinstance(outcome, CallerError):
                    doubt = _Doubt(in_doubt or isinstance(outcome, OutcomeUnknown))
                    final = await self._retry_until_final(
                        outcome, doubt, group, payloads[index], entries[index], deadline
                    )
                    outcomes[index] = _reported_outcome(final, doubt)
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
        if self.propose_locally is not None:
            blocks = [entry.blocks for entry in entries if entry.blocks is not None]
            local_outcomes = (
                await self.propose_locally(group, payloads, blocks, deadline) if len(blocks) == len(entries) else None
            )
            if local_outcomes is not None:
                return [value if error is None else error for value, error in local_outcomes], False
        if len(entries) == 1:
            return [_NOT_SENT], False
        doubt = _Doubt()
        body = GROUP_PREFIX.pack(group) + pack(None, payloads)
        response = await self._call_leader(entries[0].joint_method, group, body, doubt, deadline)
        return [value if failure is None else error_of(failure) for value, failure in response], doubt.is_set

    async def _call_leader(
        self, method: PeerMethod[Any, Any], group: int, body: bytes, doubt: _Doubt, deadline: Deadline
    ) -> Any:
        """Call the group's leader and return its response. Sets `doubt` if any attempt got no response."""

        async def attempt(node: int, attempt_deadline: Deadline) -> Any:
            try:
                return await self._calls.call(node, method, body, attempt_deadline)
            except OutcomeUnknown, asyncio.CancelledError:  # cancelled: another node has taken over leadership
                doubt.is_set = True
                raise

        return await self._leaders.run(group, attempt, deadline, repeatable=True)

    async def _retry_until_final(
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
        waits = 0
        step = step_after(refusal)
        open_shard, divisible = (None, False) if entry is None else (entry.open_shard, entry.divisible)
        method = PROPOSE if entry is None else entry.method
        while step in (RetryStep.RESEND, RetryStep.WAIT, RetryStep.OPEN):
            if divisible and step is not RetryStep.RESEND and not doubt.is_set:
                break
            opening = step is RetryStep.OPEN
            try:
                if opening:
                    if open_shard is None or deadline.passed:
                        break
                    await open_shard()
                    opening = False
                elif step is RetryStep.WAIT:
                    waits += 1
                    pause_ms = _BACKOFF.pause_ms(waits, self._random)
                    if deadline.left_ms <= pause_ms:
                        refusal = CallerError(Status.TIME_OUT, f"timed out while waiting: {refusal.message}")
                        break
                    deadline.waits.add(refusal.message, pause_ms)
                    await asyncio.sleep(pause_ms / 1000)
                group_id = group()
                return await self._call_leader(method, group_id, GROUP_PREFIX.pack(group_id) + payload, doubt, deadline)
            except CallerError as error:
                refusal, step = error, step_after(error)
            if step is RetryStep.RESEND:  # the leader search has already run until the deadline
                break
            if step is RetryStep.REPLAN and opening and doubt.is_set:
                # An earlier attempt may be in the group's log, so only the group can finally refuse the entry.
                step = RetryStep.WAIT
            if type(refusal) is CallerError and refusal.code == Status.TIME_OUT:
                refusal = OutcomeUnknown(refusal.message)
        return refusal


def _reported_outcome(outcome: Any | CallerError, doubt: _Doubt) -> Any | CallerError:
    """Convert a refusal to OutcomeUnknown if an earlier attempt may have taken effect.

    Moved and StaleSchema are kept: they come from the series' owner, which would have recognised that attempt.
    """
    if not doubt.is_set or not isinstance(outcome, CallerError):
        return outcome
    if isinstance(outcome, OutcomeUnknown | Moved | StaleSchema):
        return outcome
    return OutcomeUnknown(f"the request may have taken effect; a retry was refused: {outcome.message}")


def _unwrap(outcome: Any | CallerError) -> Any:
    if isinstance(outcome, CallerError):
        raise outcome
    return outcome
