"""The linearizability checker, compared with a brute-force search and run on histories with known violations."""

from __future__ import annotations

import random
from itertools import combinations, permutations

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from iotdb_cluster.simulation.history import (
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
from iotdb_cluster.simulation.linearizability import (
    NotLinearizable,
    SearchLimitExceeded,
    check_history,
    check_operations,
    is_linearizable,
)

WIDTH = 2


def by_trying_all(operations: list[ClientOperation], width: int) -> bool:
    """Decide linearizability by trying every order with every subset of the operations whose outcome is unknown."""
    answered = [one for one in operations if one.returned is not None]
    unknown = [one for one in operations if one.returned is None]
    for size in range(len(unknown) + 1):
        for some in combinations(unknown, size):
            if any(is_right(order, width) for order in permutations([*answered, *some])):
                return True
    return False


def is_right(order: tuple[ClientOperation, ...], width: int) -> bool:
    state: CellValues | None = (None,) * width
    for at, one in enumerate(order):
        if any(later.returned is not None and later.returned < one.invoked for later in order[at + 1 :]):
            return False
        state = one.action.apply(state or ())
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
    moments = draw(st.permutations(range(2 * count)))
    found = []
    for at in range(count):
        action = draw(ACTIONS)
        invoked, returned = sorted(moments[2 * at : 2 * at + 2])
        known = not isinstance(action, WriteCell | DeleteCells) or draw(st.integers(0, 2))
        found.append(ClientOperation(f"c{at}", invoked, returned if known else None, action))
    return found


@settings(max_examples=500, deadline=None)
@given(histories())
def test_agrees_with_every_order_there_is(operations: list[ClientOperation]) -> None:
    assert is_linearizable(operations, WIDTH) == by_trying_all(operations, WIDTH)


def atomic_history(rng: random.Random, count: int, width: int, known: float = 0.97) -> list[ClientOperation]:
    """Return a linearizable history of five clients. `known` is the share of writes and deletes with a known
    outcome.
    """
    state: CellValues = (None,) * width
    running: dict[str, tuple[int, Action | str, Action | None]] = {}
    found: list[ClientOperation] = []
    now = 0
    while len(found) < count:
        now += 1
        client = f"c{rng.randrange(5)}"
        if client not in running:
            wish = rng.choice(["write", "write", "delete", "point", "all", "last", "count"])
            action: Action | str = wish
            if wish == "write":
                action = WriteCell(rng.randrange(width), float(now))
            elif wish == "delete":
                first = rng.randrange(width)
                action = DeleteCells(first, rng.randrange(first, width))
            running[client] = (now, action, None)
            continue
        invoked, wanted, done = running[client]
        if done is None:
            if isinstance(wanted, str):
                done = seen(state, wanted, rng)
            else:
                done = wanted
                if rng.random() < known:
                    state = done.apply(state) or state
                elif rng.random() < 0.5:  # unknown outcome, not applied
                    found.append(ClientOperation(client, invoked, None, done))
                    del running[client]
                    continue
                else:  # unknown outcome, applied
                    state = done.apply(state) or state
                    found.append(ClientOperation(client, invoked, None, done))
                    del running[client]
                    continue
            running[client] = (invoked, wanted, done)
            continue
        found.append(ClientOperation(client, invoked, now, done))
        del running[client]
    for client, (invoked, wanted, _) in running.items():
        if isinstance(wanted, WriteCell | DeleteCells):
            found.append(ClientOperation(client, invoked, None, wanted))
    return found


def seen(state: CellValues, wish: str, rng: random.Random) -> Action:
    if wish == "point":
        cell = rng.randrange(len(state))
        return ReadCells(cell, (state[cell],))
    if wish == "last":
        cell = max((cell for cell, value in enumerate(state) if value is not None), default=-1)
        return ReadLast(cell, state[cell] if cell >= 0 else None)
    if wish == "count":
        return CountCells(0, len(state) - 1, sum(value is not None for value in state))
    return ReadCells(0, state)


@pytest.mark.slow(seconds=5)
def test_agrees_on_what_is_almost_right() -> None:
    """Many outcomes are unknown, and half of the histories have one altered read."""
    rng = random.Random(1)
    answers = []
    for _ in range(200):
        operations = atomic_history(rng, 7, WIDTH, known=0.4)[:8]
        reads = [at for at, one in enumerate(operations) if isinstance(one.action, ReadCells)]
        if reads and rng.randrange(2):
            at = rng.choice(reads)
            one = operations[at]
            assert isinstance(one.action, ReadCells)
            written = [other.action.value for other in operations if isinstance(other.action, WriteCell)]
            values = tuple(rng.choice([None, *written]) for _ in one.action.values)
            operations[at] = ClientOperation(one.client, one.invoked, one.returned, ReadCells(one.action.first, values))
        answers.append(is_linearizable(operations, WIDTH))
        assert answers[-1] == by_trying_all(operations, WIDTH), operations
    assert 0.05 < answers.count(False) / len(answers) < 0.5


@pytest.mark.parametrize("seed", range(20))
def test_what_a_register_did_is_accepted(seed: int) -> None:
    rng = random.Random(seed)
    check_history("a", SeriesHistory(3, True, atomic_history(rng, 400, 3)))


@pytest.mark.slow(seconds=4)
@pytest.mark.parametrize("seed", range(20))
def test_a_stale_read_in_a_long_history_is_found(seed: int) -> None:
    rng = random.Random(seed)
    operations = atomic_history(rng, 400, 1)
    now = max(one.returned or one.invoked for one in operations)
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
def test_planted(more: list[ClientOperation], right: bool) -> None:
    history = SeriesHistory(1, True, [*WRITTEN, *more])
    if right:
        check_history("a", history)
    else:
        with pytest.raises(NotLinearizable, match="not linearizable"):
            check_history("a", history)


def test_a_narrow_series_is_read_at_one_instant() -> None:
    operations = [
        ClientOperation("a", 1, 2, WriteCell(0, 1.0)),
        ClientOperation("a", 3, 4, WriteCell(1, 2.0)),
        ClientOperation("b", 0, 5, ReadCells(0, (None, 2.0))),
    ]
    check_history("wide", SeriesHistory(2, False, operations))
    with pytest.raises(NotLinearizable):
        check_history("narrow", SeriesHistory(2, True, operations))


def test_projection() -> None:
    operations = [
        ClientOperation("a", 1, 2, WriteCell(1, 1.0)),
        ClientOperation("a", 3, 4, DeleteCells(0, 1)),
        ClientOperation("a", 5, 6, ReadCells(1, (None, 3.0))),
        ClientOperation("a", 7, 8, CountCells(0, 2, 1)),
        ClientOperation("a", 9, 10, ReadLast(1, 1.0)),
    ]
    assert [one.action for one in project(operations, 1)] == [
        WriteCell(0, 1.0),
        DeleteCells(0, 0),
        ReadCells(0, (None,)),
    ]


def test_what_takes_too_long_is_told() -> None:
    operations = [ClientOperation(f"c{at}", at, 100 + at, WriteCell(0, float(at))) for at in range(12)]
    with pytest.raises(SearchLimitExceeded):
        is_linearizable([*operations, ClientOperation("r", 200, 201, ReadCells(0, (99.0,)))], 1, steps_max=100)
