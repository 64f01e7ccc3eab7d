"""Reads and writes of linked tables that meet a changed definition, read-only mode, a TTL or a failure."""

from collections.abc import Awaitable, Callable, Iterator
from dataclasses import replace
from typing import Any
from unittest.mock import patch

import pytest

from iotdb_cluster.common.errors import READ_ONLY_MESSAGE, CallerError
from iotdb_cluster.common.limits import INT64_MAX, INT64_MIN
from iotdb_cluster.coordinator.links import tables
from iotdb_cluster.coordinator.tables.attributes import AttributeWriter
from iotdb_cluster.coordinator.write.service import WriteService
from iotdb_cluster.links.differences import Differences, compare
from iotdb_cluster.links.pages import OutdatedColumns, RowDecoder, RowEncoder
from iotdb_cluster.links.slices import Slice
from tests.coordinator.links.test_tables import ATTRIBUTES, EVERYTHING, Ends
from tests.support.simulated_cluster import Trial

ALL_ROWS = "SELECT time, k, a, v, w FROM center ORDER BY k, time"


@pytest.fixture(scope="module")
def trial() -> Iterator[Trial]:
    with Trial(1, nodes=1, replication=1) as cluster:
        yield cluster


@pytest.fixture
def ends(trial: Trial) -> Ends:
    """Ends that differ by a missing and a surplus row, value and attribute."""
    ends = Ends(trial)
    ends.sql("CREATE TABLE edge (k TAG, a ATTRIBUTE, v INT32, w INT32)")
    ends.sql("CREATE TABLE center (site TAG, k TAG, a ATTRIBUTE, v INT32, w INT32, unlinked INT32)")
    ends.sql("INSERT INTO edge VALUES (1, 'x', 'new', 1, 1), (2, 'y', NULL, 2, NULL), (3, 'y', NULL, 3, 3)")
    rows = "(1, 'north', 'x', NULL, 1, NULL), (2, 'north', 'y', 'old', 2, 2), (4, 'north', 'y', 'old', 4, 4)"
    ends.sql(f"INSERT INTO center (time, site, k, a, v, w) VALUES {rows}")
    return ends


def differences_in(ends: Ends, piece: Slice) -> Differences:
    edge, center = ends.mapping("edge"), ends.mapping("center", site="north")
    wanted = RowDecoder().decode(center, RowEncoder().encode(edge, ends.read(edge, piece)), piece.of_attributes)
    return compare(center, wanted, ends.read(center, piece), INT64_MIN, INT64_MIN)


def followed_by(ends: Ends, owner: object, name: str, statement: str) -> Any:
    """Return a context in which a statement runs as soon as the first call of a coroutine function has ended."""
    original: Callable[..., Awaitable[Any]] = getattr(owner, name)
    remaining = [statement]

    async def call(*arguments: Any, **keywords: Any) -> Any:
        result = await original(*arguments, **keywords)
        while remaining:
            await ends.sql.rows(remaining.pop())
        return result

    return patch.object(owner, name, call)


@pytest.mark.parametrize(
    ("change", "is_outdated"),
    [
        ("ADD COLUMN z INT32", False),
        ("DROP COLUMN unlinked", False),
        ("DROP COLUMN w", True),
        ("ALTER COLUMN v SET DATA TYPE INT64", True),
    ],
)
@pytest.mark.parametrize("action", ["read", "rows", "attributes"])
def test_a_concurrent_change_voids_an_action_only_if_it_affects_a_linked_column(
    ends: Ends, action: str, change: str, is_outdated: bool
) -> None:
    center = ends.mapping("center", site="north")
    differences = differences_in(ends, ATTRIBUTES if action == "attributes" else EVERYTHING)
    step = {"read": (tables, "confirm_databases"), "rows": (WriteService, "write_table_rows")}
    with followed_by(ends, *step.get(action, (AttributeWriter, "store")), f"ALTER TABLE center {change}"):
        work = (
            ends.store.read(center, EVERYTHING, 1 << 20) if action == "read" else ends.store.write(center, differences)
        )
        if is_outdated:
            with pytest.raises(OutdatedColumns):
                ends.run(work)
        elif action == "read":
            assert ends.run(work).times.tolist() == [1, 2, 4]
        else:
            ends.run(work)
            assert not differences_in(ends, ATTRIBUTES if action == "attributes" else EVERYTHING).written_rows


@pytest.mark.parametrize("piece", [EVERYTHING, ATTRIBUTES])
@pytest.mark.parametrize("action", ["write", "remove"])
def test_a_site_changes_nothing_in_read_only_mode(ends: Ends, action: str, piece: Slice) -> None:
    center, differences, before = ends.mapping("center", site="north"), differences_in(ends, piece), ends.sql(ALL_ROWS)
    ends.sql("SET SYSTEM TO READONLY")
    try:
        with pytest.raises(CallerError, match=READ_ONLY_MESSAGE):
            ends.run(getattr(ends.store, action)(center, differences))
    finally:
        ends.sql("SET SYSTEM TO RUNNING")
    assert ends.sql(ALL_ROWS) == before


def test_a_removal_in_many_parts_removes_exactly_the_surplus(ends: Ends) -> None:
    rows = ", ".join(f"({time}, 'north', 'd{time}', 1)" for time in range(10, 16))
    ends.sql(f"INSERT INTO center (time, site, k, v) VALUES {rows}")
    with (
        patch.object(tables, "PART_BYTES", 1),
        patch("iotdb_cluster.coordinator.corrections.reads.STEP_DEVICES_MAX", 2),
    ):
        ends.run(ends.store.remove(ends.mapping("center", site="north"), differences_in(ends, EVERYTHING)))
    assert ends.sql(ALL_ROWS) == [(1, "x", None, 1, None), (2, "y", "old", 2, None)]


def test_expired_rows_are_skipped_but_implausible_ones_are_refused(ends: Ends, trial: Trial) -> None:
    now_ms = trial.world.clock.wall_ms()
    ends.sql(f"INSERT INTO edge (time, k, v) VALUES ({now_ms}, 'z', 9)")
    written = differences_in(ends, EVERYTHING).written
    ends.sql("ALTER TABLE center SET PROPERTIES TTL = 3600000")
    center = ends.mapping("center", site="north")
    ends.run(ends.store.append([(center, written)]))
    assert ends.sql(ALL_ROWS) == [(now_ms, "z", None, 9, None)]
    with pytest.raises(CallerError, match="precision"):
        ends.run(ends.store.append([(center, replace(written, times=written.times * 1_000))]))
    lasts = [ends.run(ends.store.last_row_time(center, low)) for low in (INT64_MIN, now_ms, now_ms + 1, INT64_MAX)]
    assert lasts == [now_ms, now_ms, None, None]
