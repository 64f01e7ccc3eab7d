"""The linearizability checker, compared with a brute-force search and run on histories with known violations."""

from __future__ import annotations

import random
from itertools import combinations, permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.simulator.history import (
    Action,
    CellValues,
    ClientOperation,
    CountCells,
    DeleteCells,
    ReadCells,
    ReadLast,
    SeriesHistory,
    WriteCell,
    project,
)
from tests.simulator.linearizability import (
    NotLinearizable,
    SearchLimitExceeded,
    check_history,
    check_operations,
    is_linearizable,
)

WIDTH = 2


def brute_force_check(operations: list[ClientOperation], width: int) -> bool:
    """Decide linearizability by trying every order with every subset of the operations whose outcome is unknown."""
    completed = [operation for operation in operations if operation.returned is not None]
    unknown = [operation for operation in operations if operation.returned is None]
    for size in range(len(unknown) + 1):
        for subset in combinations(unknown, size):
            if any(is_valid_order(order, width) for order in permutations([*completed, *subset])):
                return True
    return False


def is_valid_order(order: tuple[ClientOperation, ...], width: int) -> bool:
    state: CellValues | None = (None,) * width
    for index, operation in enumerate(order):
        if any(later.returned is not None and later.returned < operation.invoked for later in order[index + 1 :]):
            return False
        state = operation.action.apply(state or ())
        if state is None:
            return False
    return True


VALUES = st.sampled_from([1.0, 2.0, 3.0])
SEEN = st.sampled_from([None, 1.0, 2.0, 3.0])
CELLS = st.integers(0, WIDTH - 1)
ACTIONS: st.SearchStrategy[Action] = st.one_of(
    st.builds(WriteCell, CELLS, VALUES),
    st.sampled_from([DeleteCells(0, 0), DeleteCells(0, 1), DeleteCells(1, 1)]),
    st.builds(lambda cell, value: ReadCells(cell, (value,)), CELLS, SEEN),
    st.builds(lambda one, two: ReadCells(0, (one, two)), SEEN, SEEN),
    st.builds(ReadLast, CELLS, VALUES) | st.just(ReadLast(-1, None)),
    st.builds(lambda number: CountCells(0, 1, number), st.integers(0, 2)),
)


@st.composite
def histories(draw: st.DrawFn) -> list[ClientOperation]:
    """Generate short histories of arbitrary operations, most of which are not linearizable."""
    count = draw(st.integers(1, 6))
    timestamps = draw(st.permutations(range(2 * count)))
    history = []
    for index in range(count):
        action = draw(ACTIONS)
        invoked, returned = sorted(timestamps[2 * index : 2 * index + 2])
        known = not isinstance(action, WriteCell | DeleteCells) or draw(st.integers(0, 2))
        history.append(ClientOperation(f"c{index}", invoked, returned if known else None, action))
    return history


@pytest.mark.slow
@settings(max_examples=500, deadline=None)
@given(histories())
def test_linearizability_checker_matches_brute_force_on_arbitrary_histories(operations: list[ClientOperation]) -> None:
    assert is_linearizable(operations, WIDTH) == brute_force_check(operations, WIDTH)


def atomic_history(rng: random.Random, count: int, width: int, known: float = 0.97) -> list[ClientOperation]:
    """Return a linearizable history of five clients. `known` is the share of changes whose outcome is known."""
    state: CellValues = (None,) * width
    running: dict[str, tuple[int, Action | str, Action | None]] = {}
    history: list[ClientOperation] = []
    now = 0
    while len(history) < count:
        now += 1
        client = f"c{rng.randrange(5)}"
        if client not in running:
            kind = rng.choice(["write", "write", "delete", "point", "all", "last", "count"])
            action: Action | str = kind
            if kind == "write":
                action = WriteCell(rng.randrange(width), float(now))
            elif kind == "delete":
                first = rng.randrange(width)
                action = DeleteCells(first, rng.randrange(first, width))
            running[client] = (now, action, None)
            continue
        invoked, wanted, done = running[client]
        if done is None:
            if isinstance(wanted, str):
                done = read_action(state, wanted, rng)
            else:
                done = wanted
                if rng.random() < known:
                    state = done.apply(state) or state
                elif rng.random() < 0.5:  # unknown outcome, not applied
                    history.append(ClientOperation(client, invoked, None, done))
                    del running[client]
                    continue
                else:  # unknown outcome, applied
                    state = done.apply(state) or state
                    history.append(ClientOperation(client, invoked, None, done))
                    del running[client]
                    continue
            running[client] = (invoked, wanted, done)
            continue
        history.append(ClientOperation(client, invoked, now, done))
        del running[client]
    for client, (invoked, wanted, _) in running.items():
        if isinstance(wanted, WriteCell | DeleteCells):
            history.append(ClientOperation(client, invoked, None, wanted))
    return history


def read_action(state: CellValues, kind: str, rng: random.Random) -> Action:
    if kind == "point":
        cell = rng.randrange(len(state))
        return ReadCells(cell, (state[cell],))
    if kind == "last":
        cell = max((cell for cell, value in enumerate(state) if value is not None), default=-1)
        return ReadLast(cell, state[cell] if cell >= 0 else None)
    if kind == "count":
        return CountCells(0, len(state) - 1, sum(value is not None for value in state))
    return ReadCells(0, state)


@pytest.mark.slow
def test_linearizability_checker_matches_brute_force_on_nearly_valid_histories() -> None:
    """The linearizability checker agrees with a brute-force search on nearly valid histories.

    Many outcomes are unknown, and half of the histories have one altered read.
    """
    rng = random.Random(1)
    verdicts = []
    for _ in range(200):
        operations = atomic_history(rng, 7, WIDTH, known=0.4)[:8]
        reads = [index for index, operation in enumerate(operations) if isinstance(operation.action, ReadCells)]
        if reads and rng.randrange(2):
            index = rng.choice(reads)
            operation = operations[index]
            assert isinstance(operation.action, ReadCells)
            written = [other.action.value for other in operations if isinstance(other.action, WriteCell)]
            values = tuple(rng.choice([None, *written]) for _ in operation.action.values)
            operations[index] = ClientOperation(
                operation.client, operation.invoked, operation.returned, ReadCells(operation.action.first, values)
            )
        verdicts.append(is_linearizable(operations, WIDTH))
        assert verdicts[-1] == brute_force_check(operations, WIDTH), operations
    assert 0.05 < verdicts.count(False) / len(verdicts) < 0.5


@pytest.mark.parametrize("seed", range(20))
def test_checker_accepts_long_linearizable_histories(seed: int) -> None:
    rng = random.Random(seed)
    check_history("a", SeriesHistory(3, True, atomic_history(rng, 400, 3)))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(20))
def test_checker_detects_a_stale_read_in_a_long_history(seed: int) -> None:
    rng = random.Random(seed)
    operations = atomic_history(rng, 400, 1)
    now = max(operation.returned or operation.invoked for operation in operations)
    operations += [
        ClientOperation("x", now + 1, now + 2, WriteCell(0, 9001.0)),
        ClientOperation("x", now + 3, now + 4, WriteCell(0, 9002.0)),
    ]
    with pytest.raises(NotLinearizable):
        check_operations("a", [*operations, ClientOperation("y", now + 5, now + 6, ReadCells(0, (9001.0,)))], 1)


WRITTEN = [ClientOperation("a", 1, 2, WriteCell(0, 1.0)), ClientOperation("b", 3, 4, WriteCell(0, 2.0))]


@pytest.mark.parametrize(
    ("more", "right"),
    [
        ([ClientOperation("c", 5, 6, ReadCells(0, (2.0,)))], True),
        ([ClientOperation("c", 5, 6, ReadCells(0, (1.0,)))], False),  # stale
        ([ClientOperation("c", 5, 6, ReadCells(0, (None,)))], False),  # lost
        ([ClientOperation("c", 5, 6, ReadCells(0, (9.0,)))], False),  # never written, or rejected
        ([ClientOperation("c", 5, 6, ReadLast(-1, None))], False),
        ([ClientOperation("c", 5, 6, CountCells(0, 0, 0))], False),
        # a deleted value reappears
        ([ClientOperation("c", 5, 6, DeleteCells(0, 0)), ClientOperation("c", 7, 8, ReadCells(0, (2.0,)))], False),
        ([ClientOperation("c", 5, None, DeleteCells(0, 0)), ClientOperation("c", 7, 8, ReadCells(0, (2.0,)))], True),
        (
            [
                ClientOperation("c", 5, None, DeleteCells(0, 0)),
                ClientOperation("c", 7, 8, ReadCells(0, (None,))),
                ClientOperation("d", 9, 10, ReadCells(0, (2.0,))),
            ],
            False,
        ),
        (  # an unknown write takes effect once
            [
                ClientOperation("c", 5, None, WriteCell(0, 3.0)),
                ClientOperation("d", 6, 7, ReadCells(0, (3.0,))),
                ClientOperation("d", 8, 9, WriteCell(0, 4.0)),
                ClientOperation("d", 10, 11, ReadCells(0, (3.0,))),
            ],
            False,
        ),
        (  # an unknown write may take effect much later
            [
                ClientOperation("c", 5, None, WriteCell(0, 3.0)),
                ClientOperation("d", 6, 7, ReadCells(0, (2.0,))),
                ClientOperation("d", 8, 9, WriteCell(0, 4.0)),
                ClientOperation("d", 10, 11, ReadCells(0, (3.0,))),
            ],
            True,
        ),
        ([ClientOperation("c", 5, 9, WriteCell(0, 3.0)), ClientOperation("d", 6, 7, ReadCells(0, (3.0,)))], True),
        (  # two readers one after the other see a write come and go
            [
                ClientOperation("c", 5, 20, WriteCell(0, 3.0)),
                ClientOperation("d", 6, 7, ReadCells(0, (3.0,))),
                ClientOperation("e", 8, 9, ReadCells(0, (2.0,))),
            ],
            False,
        ),
    ],
)
def test_checker_classifies_handwritten_valid_and_invalid_histories(more: list[ClientOperation], right: bool) -> None:
    history = SeriesHistory(1, True, [*WRITTEN, *more])
    if right:
        check_history("a", history)
    else:
        with pytest.raises(NotLinearizable, match="not linearizable"):
            check_history("a", history)


def test_checker_requires_atomic_reads_only_for_series_marked_atomic() -> None:
    operations = [
        ClientOperation("a", 1, 2, WriteCell(0, 1.0)),
        ClientOperation("a", 3, 4, WriteCell(1, 2.0)),
        ClientOperation("b", 0, 5, ReadCells(0, (None, 2.0))),
    ]
    check_history("wide", SeriesHistory(2, False, operations))
    with pytest.raises(NotLinearizable):
        check_history("narrow", SeriesHistory(2, True, operations))


def test_projecting_a_history_keeps_the_operations_on_one_cell() -> None:
    operations = [
        ClientOperation("a", 1, 2, WriteCell(1, 1.0)),
        ClientOperation("a", 3, 4, DeleteCells(0, 1)),
        ClientOperation("a", 5, 6, ReadCells(1, (None, 3.0))),
        ClientOperation("a", 7, 8, CountCells(0, 2, 1)),
        ClientOperation("a", 9, 10, ReadLast(1, 1.0)),
    ]
    assert [operation.action for operation in project(operations, 1)] == [
        WriteCell(0, 1.0),
        DeleteCells(0, 0),
        ReadCells(0, (None,)),
    ]


def test_checker_raises_when_its_search_limit_is_exceeded() -> None:
    operations = [ClientOperation(f"c{index}", index, 100 + index, WriteCell(0, float(index))) for index in range(12)]
    with pytest.raises(SearchLimitExceeded):
        is_linearizable([*operations, ClientOperation("r", 200, 201, ReadCells(0, (99.0,)))], 1, steps_max=100)
