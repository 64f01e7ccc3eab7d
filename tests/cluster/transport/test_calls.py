"""Finding leaders, deadlines, request ids, and failures over the wire."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.cluster.transport import (
    GROUP_PREFIX,
    Calls,
    Deadline,
    Leaders,
    Proposals,
    ProposedEntry,
    RequestIds,
    failure_of,
    proposals,
)
from iotdb_cluster.cluster.transport.failures import error_response, success_response, unwrap_response
from iotdb_cluster.cluster.transport.messages import CONTENT, PROPOSE, PROPOSE_TOGETHER, GroupRequest, RemoteFailure
from iotdb_cluster.common.errors import (
    CallerError,
    CorruptData,
    Moved,
    NotLeader,
    OutcomeUnknown,
    OverBudget,
    StaleSchema,
    Status,
)
from iotdb_cluster.common.packing import unpack
from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.data.outcomes import NotReady, Retiring, StaleRequest
from iotdb_cluster.runtime.offload import INLINE_MESSAGE_BYTES_MAX
from tests.support.raft_drivers import run_virtual, world_of

FAILURES: list[CallerError] = [
    CallerError(Status.PATH_NOT_EXIST, "no"),
    CallerError(Status.MULTIPLE_ERROR, "some", [None, CallerError(Status.OUT_OF_TTL, "old"), Moved("gone")]),
    Moved("m"),
    StaleSchema("s"),
    OutcomeUnknown("u"),
    StaleRequest("r"),
    NotLeader(3, "l"),
    NotReady("n", True),
    NotReady("n", False),
    Retiring("d", 7, (1, -2)),
    OverBudget("too large", 701),
]


@pytest.mark.parametrize("failure", FAILURES, ids=lambda failure: type(failure).__name__)
def test_errors_round_trip_through_the_peer_encoding(failure: CallerError) -> None:
    with pytest.raises(CallerError) as caught:
        unwrap_response(b"".join(error_response(failure)))
    decoded = caught.value
    assert type(decoded) is type(failure)
    assert (decoded.code, decoded.message) == (failure.code, failure.message)
    assert [type(part) for part in decoded.parts] == [type(part) for part in failure.parts]
    for name in vars(failure).keys() - {"parts"}:
        assert getattr(decoded, name) == getattr(failure, name)


def test_response_decoder_accepts_success_and_rejects_unknown_markers() -> None:
    assert bytes(unwrap_response(b"".join(success_response(b"abc")))) == b"abc"
    for corrupt in (b"", b"\x02abc"):
        with pytest.raises(CorruptData):
            unwrap_response(corrupt)


# --- leaders ----------------------------------------------------------------------------------------------------------


def leaders_run(
    responses: Callable[[int, int], object], known_leaders: Callable[[int], int] = lambda _: 0, limit_ms: float = 1_000
) -> tuple[object, list[tuple[float, int]]]:
    """Run a leader search, and return its outcome and the time and node of each attempt.

    The callback takes the node and the attempt's index, and returns a response or an error to raise.
    """
    attempts: list[tuple[float, int]] = []

    async def main() -> object:
        loop = asyncio.get_running_loop()
        world = world_of(1)
        leaders = Leaders(world, known_leaders, lambda _: [1, 2, 3])

        async def attempt(node: int, _: Deadline) -> object:
            attempts.append((loop.time(), node))
            await asyncio.sleep(0.0001)
            response = responses(node, len(attempts) - 1)
            if isinstance(response, CallerError):
                raise response
            return response

        try:
            return await leaders.run(7, attempt, Deadline(world, limit_ms), repeatable=True)
        except CallerError as error:
            return error

    return run_virtual(main), attempts


def test_leader_hint_is_followed_without_delay() -> None:
    outcome, attempts = leaders_run(lambda node, _: "here" if node == 3 else NotLeader(3, "3 leads"))
    assert outcome == "here"
    assert [node for _, node in attempts] == [1, 3]
    assert attempts[-1][0] < 0.001


def test_circular_leader_hints_are_retried_with_backoff() -> None:
    outcome, attempts = leaders_run(
        lambda node, _: NotLeader(3 - node, "the other leads") if node < 3 else NotLeader(1, "")
    )
    assert isinstance(outcome, NotLeader)
    assert len(attempts) < 100
    assert attempts[-1][0] < 1.01


def test_leader_search_tries_every_member_until_the_deadline() -> None:
    outcome, attempts = leaders_run(lambda node, _: CallerError(Status.NO_CONNECTION, f"{node} is down"))
    assert isinstance(outcome, CallerError)
    assert outcome.code == Status.NO_CONNECTION
    assert {node for _, node in attempts} == {1, 2, 3}
    assert len(attempts) < 20


def test_unknown_outcome_is_not_replaced_by_a_later_rejection() -> None:
    def responses(_: int, before: int) -> object:
        return OutcomeUnknown("broke") if not before else CallerError(Status.WRITE_PROCESS_REJECT, "full")

    outcome, _ = leaders_run(responses)
    assert isinstance(outcome, OutcomeUnknown)
    outcome, _ = leaders_run(lambda _, before: OutcomeUnknown("broke") if not before else NotLeader(0, "no leader"))
    assert isinstance(outcome, OutcomeUnknown)


def test_leader_search_continues_after_a_consistency_failure() -> None:
    def responses(node: int, _: int) -> object:
        return "here" if node == 2 else CallerError(Status.CONSISTENCY_FAILURE, "no majority confirms")

    assert leaders_run(responses)[0] == "here"


def test_not_ready_group_is_retried_but_a_closed_shard_is_not() -> None:
    outcome, _ = leaders_run(lambda _, before: NotReady("slot unheard of") if before < 3 else "done")
    assert outcome == "done"
    outcome, attempts = leaders_run(lambda *_: NotReady("closed", True))
    assert isinstance(outcome, NotReady)
    assert len(attempts) == 1


@pytest.mark.parametrize("failure", [Moved("m"), StaleSchema("s"), CallerError(Status.PATH_NOT_EXIST, "n")])
def test_final_error_is_raised_without_a_retry(failure: CallerError) -> None:
    outcome, attempts = leaders_run(lambda *_: failure)
    assert outcome is failure
    assert len(attempts) == 1


def test_leader_change_wakes_waiting_calls_immediately() -> None:
    async def main() -> None:
        loop, world, known_leaders = asyncio.get_running_loop(), world_of(1), {7: 0}
        leaders = Leaders(world, lambda group: known_leaders[group], lambda _: [1, 2, 3])

        async def attempt(node: int, _: Deadline) -> int:
            if known_leaders[7] != node:
                raise CallerError(Status.NO_CONNECTION, f"node {node} is down")
            return node

        def leads() -> None:
            known_leaders[7] = 3
            leaders.on_leader_change(7)

        loop.call_later(0.9, leads)  # by then they sleep for 0.2 s each time
        deadline = Deadline(world, 10_000)
        began = loop.time()
        assert await asyncio.gather(*(leaders.run(7, attempt, deadline, repeatable=True) for _ in range(2))) == [3, 3]
        assert loop.time() - began == pytest.approx(0.9, abs=0.001)
        assert not leaders._pausing
        assert "is down" in str(deadline.waits)

    run_virtual(main)


def test_slow_statement_logs_its_longest_waits(caplog: pytest.LogCaptureFixture) -> None:
    async def main() -> None:
        deadline = Deadline(world_of(1), 10_000)
        for number in range(20):
            deadline.within(500).waits.add(f"group {number}: no leader", 40 + number)
        deadline.waits.add("the meta group's barrier", 5.0)  # too short to explain anything
        deadline.waits.add("group 3: no leader", 300.0)
        deadline.log_if_slow("an insert")
        assert not caplog.records
        await asyncio.sleep(1.5)
        deadline.log_if_slow("an insert")

    caplog.set_level("INFO")
    run_virtual(main)
    (record,) = caplog.records
    message = record.getMessage()
    assert message.startswith("an insert took 1500 ms: 343 ms: group 3: no leader; 47 ms: group 7")
    assert message.count("group") == 8
    assert "meta" not in message


def test_nested_deadline_is_the_earlier_of_the_two() -> None:
    async def main() -> None:
        deadline = Deadline(world_of(1), 100)
        assert deadline.within(1_000).left_ms == pytest.approx(100)
        assert deadline.within(10).left_ms == pytest.approx(10)
        await asyncio.sleep(0.2)
        assert deadline.passed
        with pytest.raises(CallerError, match="timed out before x") as caught:
            deadline.check("x")
        assert caught.value.code == Status.TIME_OUT

    run_virtual(main)


# --- request ids ------------------------------------------------------------------------------------------------------


@given(st.lists(st.tuples(st.booleans(), st.integers(0, 1_000))))
def test_request_low_water_mark_never_passes_an_open_request(steps: list[tuple[bool, int]]) -> None:
    ids = RequestIds(1, 2)
    waiting: list[RequestId] = []
    for take, which in steps:
        if take or not waiting:
            request = ids.take()
            assert request.low == min([item.sequence for item in waiting], default=request.sequence)
            assert request.sequence not in [item.sequence for item in waiting]
            waiting.append(request)
        else:
            ids.finish(waiting.pop(which % len(waiting)))
        assert ids.open == len(waiting)


def test_new_requests_are_rejected_too_far_ahead_of_a_stuck_one(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(proposals, "REQUESTS_AHEAD_MAX", 10)
    ids = RequestIds(1, 1)
    hanging = ids.take()
    for _ in range(9):
        ids.finish(ids.take())
    with pytest.raises(CallerError) as caught:
        ids.take()
    assert caught.value.code == Status.WRITE_PROCESS_REJECT
    ids.finish(hanging)
    assert ids.take().low == 11


# --- proposals --------------------------------------------------------------------------------------------------------


class NoPeers:
    async def call(self, *_: object) -> memoryview:
        raise CallerError(Status.NO_CONNECTION, "nobody")


def propose_one(
    respond: Callable[[int], object], opening: Callable[[], Awaitable[None]] | None = None
) -> tuple[object, list[bytes], RequestIds]:
    """Propose one entry, and return the outcome, the proposed payloads and the request ids.

    The callback returns the group's response to the attempt with the given index.
    """
    seen: list[bytes] = []
    ids = RequestIds(1, 1)

    async def main() -> object:
        world = world_of(2)
        calls = Calls(1, NoPeers())

        async def propose(body: memoryview, _: Deadline) -> object:
            seen.append(bytes(body))
            outcome = respond(len(seen) - 1)
            if isinstance(outcome, CallerError):
                raise outcome
            return outcome

        calls.serve(PROPOSE, propose)
        proposals = Proposals(calls, Leaders(world, lambda _: 1, lambda _: [1]), ids, world.random)
        payload = lambda request: b"%d" % request.sequence  # noqa: E731
        try:
            return await proposals.propose_once(lambda: 7, ProposedEntry(payload, opening), Deadline(world, 2_000))
        except CallerError as error:
            return error

    return run_virtual(main), seen, ids


def test_unregistered_handler_is_not_ready_and_large_responses_decode_on_a_worker() -> None:
    on_workers: list[int] = []

    class Workers:
        async def run(self, work: Callable[[memoryview], Any], response: memoryview, **_: Any) -> Any:
            on_workers.append(len(response))
            return work(response)

    async def main() -> None:
        deadline = Deadline(world_of(1), 1_000)
        calls = Calls(1, NoPeers(), Workers())  # type: ignore[arg-type]
        with pytest.raises(CallerError) as caught:
            await calls.call(1, CONTENT, GroupRequest(7), deadline)
        assert caught.value.code == Status.PARTITION_NOT_READY

        async def content(request: GroupRequest, _: Deadline) -> str:
            return "x" * request.group

        calls.serve(CONTENT, content)
        for length in (1, INLINE_MESSAGE_BYTES_MAX):
            assert await calls.call(1, CONTENT, GroupRequest(length), deadline) == "x" * length
        assert len(on_workers) == 1

    run_virtual(main)


def test_retried_proposal_keeps_its_request_id() -> None:
    outcome, seen, ids = propose_one(lambda before: OutcomeUnknown("?") if before < 3 else "done")
    assert outcome == "done"
    assert len(seen) == 4
    assert len(set(seen)) == 1
    assert ids.open == 0


def test_proposal_keeps_its_request_id_after_opening_a_shard() -> None:
    opened = []

    async def opening() -> None:
        opened.append(1)

    responses = [OutcomeUnknown("?"), NotReady("closed", True), "done"]
    outcome, seen, _ = propose_one(lambda before: responses[before], opening)
    assert outcome == "done"
    assert opened == [1]
    assert len(set(seen)) == 1


def test_failed_shard_opening_is_not_final_after_an_unknown_outcome() -> None:
    """After an attempt with an unknown outcome, a write is retried even if opening a shard fails.

    One shard cannot be opened because its slot moved, but the lost attempt may still write the others.
    """

    async def opening() -> None:
        raise Moved("another group says so")

    closed = NotReady("closed", True)
    outcome, seen, _ = propose_one(lambda before: [OutcomeUnknown("?"), closed, closed, "done"][before], opening)
    assert (outcome, len(seen), len(set(seen))) == ("done", 4, 1)
    outcome, seen, _ = propose_one(lambda _: closed, opening)
    assert (type(outcome), len(seen)) == (Moved, 1)


def test_proposal_stops_retrying_at_its_deadline() -> None:
    outcome, _, ids = propose_one(lambda _: Retiring("being deleted", 3, ()))
    assert isinstance(outcome, CallerError)
    assert outcome.code == Status.TIME_OUT
    assert ids.open == 0
    outcome, _, _ = propose_one(lambda _: NotReady("closed", True))
    assert isinstance(outcome, NotReady)


def propose_batch(
    attempts: list[object], later: Callable[[bytes], object] = lambda _: "later", count: int = 3
) -> tuple[list[Any], list[list[bytes]], list[bytes], RequestIds]:
    """Propose a batch whose successive responses are `attempts`.

    Return the outcomes, the entries of each batch, the entries retried singly, and the request ids.
    """
    joint: list[list[bytes]] = []
    alone: list[bytes] = []
    ids = RequestIds(1, 1)

    def respond(outcome: object) -> object:
        if isinstance(outcome, CallerError):
            raise outcome
        return outcome

    async def main() -> object:
        world = world_of(2)
        calls = Calls(1, NoPeers())

        async def propose_together(body: memoryview, _: Deadline) -> list[tuple[Any, RemoteFailure | None]]:
            joint.append([bytes(entry) for entry in unpack(body[GROUP_PREFIX.size :])[1]])
            outcome: Any = respond(attempts[len(joint) - 1])
            return [(None, failure_of(item)) if isinstance(item, CallerError) else (item, None) for item in outcome]

        async def propose(body: memoryview, _: Deadline) -> object:
            alone.append(bytes(body[GROUP_PREFIX.size :]))
            return respond(later(alone[-1]))

        calls.serve(PROPOSE_TOGETHER, propose_together)
        calls.serve(PROPOSE, propose)
        proposals = Proposals(calls, Leaders(world, lambda _: 1, lambda _: [1]), ids, world.random)
        wanted = [ProposedEntry(lambda request: b"%d" % request.sequence)] * count
        return await proposals.propose_together(lambda: 7, wanted, Deadline(world, 2_000))

    return run_virtual(main), joint, alone, ids  # type: ignore[return-value]


def test_batched_proposals_have_individual_outcomes() -> None:
    refused = CallerError(Status.WRITE_PROCESS_REJECT, "no room")
    outcomes, joint, alone, ids = propose_batch([["a", refused, "c"]])
    assert joint == [[b"1", b"2", b"3"]]
    assert not alone
    assert outcomes[0] == "a"
    assert outcomes[2] == "c"
    assert type(outcomes[1]) is CallerError
    assert outcomes[1].code == Status.WRITE_PROCESS_REJECT
    assert ids.open == 0


def test_unresolved_batch_entries_are_retried_under_the_same_id() -> None:
    outcomes, joint, alone, ids = propose_batch([OutcomeUnknown("?"), ["a", OutcomeUnknown("?"), NotLeader(0, "lost")]])
    assert joint[0] == joint[1]
    assert alone == [b"2", b"3"]
    assert outcomes == ["a", "later", "later"]
    assert ids.open == 0


def test_a_refusal_after_an_unknown_outcome_stays_unknown() -> None:
    refused = CallerError(Status.WRITE_PROCESS_REJECT, "no room")
    outcomes, *_ = propose_batch([OutcomeUnknown("?"), ["a", refused, Moved("gone")]])
    assert isinstance(outcomes[1], OutcomeUnknown)
    assert isinstance(outcomes[2], Moved)  # final: had an earlier attempt been applied, its id would be known there
    for failure in (refused, NotLeader(0, "no leader"), NotReady("closed", True)):
        outcomes, *_ = propose_batch([["a", "b", OutcomeUnknown("?")]], later=lambda _, failure=failure: failure)
        assert isinstance(outcomes[2], OutcomeUnknown)


def test_attempt_interrupted_by_a_leader_change_has_an_unknown_outcome() -> None:
    ids = RequestIds(1, 1)
    known_leaders = {7: 2}
    refused = CallerError(Status.WRITE_PROCESS_REJECT, "no room")

    class Silent:
        """A transport whose peer receives the entries and never responds."""

        async def call(self, *_: object) -> memoryview:
            asyncio.get_running_loop().call_soon(another_leads)
            await asyncio.sleep(60)
            raise AssertionError

    async def main() -> list[Any]:
        nonlocal another_leads
        world = world_of(2)
        calls = Calls(1, Silent())
        leaders = Leaders(world, lambda group: known_leaders[group], lambda _: [1, 2])

        def here() -> None:
            known_leaders[7] = 1
            leaders.on_leader_change(7)

        another_leads = here

        async def propose_together(_: memoryview, __: Deadline) -> list[tuple[Any, RemoteFailure | None]]:
            return [("a", None), (None, failure_of(refused))]

        calls.serve(PROPOSE_TOGETHER, propose_together)
        wanted = [ProposedEntry(lambda request: b"%d" % request.sequence)] * 2
        return await Proposals(calls, leaders, ids, world.random).propose_together(
            lambda: 7, wanted, Deadline(world, 2_000)
        )

    another_leads: Callable[[], None] = lambda: None  # noqa: E731
    outcomes = run_virtual(main)
    assert outcomes[0] == "a"  # type: ignore[index]
    assert isinstance(outcomes[1], OutcomeUnknown)  # type: ignore[index]


def test_leader_hint_for_a_former_member_is_discarded() -> None:
    async def main() -> list[int]:
        members, guesses = [1, 2, 3], []
        leaders = Leaders(world_of(3), lambda _: 0, lambda _: members)
        guesses.append(leaders.guess(7))
        leaders.add_hints({7: 3})
        guesses.append(leaders.guess(7))
        leaders.skip_guess(7)
        guesses.append(leaders.guess(7))
        leaders.add_hints({7: 3})
        members.remove(3)
        guesses.append(leaders.guess(7))
        members.clear()
        return [*guesses, leaders.guess(7)]

    assert run_virtual(main) == [1, 3, 1, 1, 0]
