"""Trackers with tiny limits lose no change through claims, moves and restarts, and have their recorded states."""

from collections.abc import Iterator
from typing import Any

import msgspec
import pytest

from iotdb_cluster.common.request_ids import RequestId
from iotdb_cluster.common.time_ranges import ALL_TIME, covers, unite
from iotdb_cluster.data import changes
from iotdb_cluster.data import link_tracking as links
from iotdb_cluster.data.change_tracking import ChangeTrackers, ClaimChanges, ReleaseChanges, TrackedSource
from iotdb_cluster.schema import PathPattern
from tests.data.random_blocks import DEVICES, draw_block
from tests.meta.generated_logs import Draws, Recording, replaced

SOURCE, VIEW, LINK = 5, 6, 9
LIMITS = {
    "data.link_tracking": {"TRACKER_SELECTION_BYTES_MAX": 2_000, "GROUP_SELECTION_BYTES_MAX": 3_000}
    | {"DELETED_DEVICES_BYTES_MAX": 1_200},
    "data.change_tracking": {"DEVICE_CHARS_MAX": 32, "BLOCK_DEVICES_MAX": 2},
    "data.changed_ranges": {"RANGES_MAX": 3},
    "data.changed_devices": {"SELECTOR_CHARS_MAX": 56, "CHANGES_MAX": 3, "CHANGE_RANGES_MAX": 2}
    | {"PARENTS_MAX": 1, "BLOCK_CHANGES_MAX": 2},
}


def draw_change(draws: Draws, request: RequestId) -> tuple[changes.DataChange, set[int]]:
    """Return a change, and the times of the rows that it affects."""
    if draws.flag(0.55):
        block, rows = draw_block(draws, "ab", (1, 2, 4))
        written = changes.RowsWritten(request, [block], 1, 0, draws.flag())
        return draws.one(written, written, changes.RowsDeleted(request, [block])), {time for _, time, _ in rows}
    patterns, time = [PathPattern.parse(f"{draws.one(*DEVICES, 'root.db.*')}.a")], draws.randrange(0, 40, 5)
    values = {key: {name: draws.one(None, "x") for name in draws.some(DEVICES)} for key in draws.some("kl")}
    return draws.one(
        (changes.RangeDeleted(patterns, time, time + 1), {time, time + 1}),
        (changes.AttributesSet(values, values), set()),
        (changes.DevicesChanged(*draws.one((-1, patterns), (0, patterns), (1, ()))), set()),
        draws.one((changes.PointsExpired(time), set()), (changes.AttributesSet(values, values), set())),
    )


def refresh(draws: Draws, trackers: ChangeTrackers, request: RequestId, stored: set[int]) -> Iterator[Any]:
    """Claim the changes for the view and the link, and release them when resumed."""
    source = TrackedSource((SOURCE,), ("k",), 5, 1, draws.mostly("", "new"))
    trackers.claim(VIEW, ClaimChanges(source, draws.one(0, 0, 2, 3)), request, stored)
    versions = ((table, (SOURCE,), draws.mostly("", "new"), table == 1) for table in (1, 2))
    tables = tuple(links.TrackedTable(*version, draws.one(None, 10, 20, -(2**63))) for version in versions)
    claim = trackers.claim_for_link(links.ClaimLinkChanges(LINK, tables, 5, 1), request, 1, stored)
    yield claim
    derived = draws.some([(((3, 4),), DEVICES[:1])], 0.3)
    refreshed = draws.one(ALL_TIME, ALL_TIME, draws.ranges())
    trackers.release(VIEW, ReleaseChanges(request[:3], refreshed, draws.one((), draws.ranges()), derived))
    kept = links.TableChanges(*(draws.ranges() for _ in range(3)), *(draws.flag() for _ in range(3)))
    ids = draws.some((item.id for item in claim.tables.get(1, kept).selections), 0.3)
    trackers.links.release(links.ReleaseLinkChanges(draws.near(LINK), claim.id, ((1, kept),), ((1, ids),)))


def live(draws: Draws, lines: list[bytes], steps: int) -> tuple[ChangeTrackers, set[int], set[int]]:
    """Return a group's trackers after some steps, its databases, and the changed times that no release may cover."""
    trackers, stored, claimed, pending, running = ChangeTrackers(), set(), set(), set(), iter(())
    for sequence in range(1, steps):
        request, claim = RequestId(draws.near(1), 1, sequence, 1), None
        action = draws.mostly(draws.one("change", "change", "change", "claim", "release"), "move", "own")
        if action == "claim" or (sequence == 1 and draws.flag(0.7)):
            trackers = ChangeTrackers.from_json(msgspec.json.decode(msgspec.json.encode(trackers.to_json())))
            claim = next(running := refresh(draws, trackers, request, stored))
            claimed, pending = claimed | pending, set()
        elif action == "release":
            next(running, None)
            claimed = set()
        elif action == "move":
            imported, arriving, times = live(draws, lines, steps // 4)
            trackers.adopt(imported, arriving, stored)
            stored, claimed = stored | arriving, claimed | times
        elif action == "own":
            trackers.record(VIEW, draw_change(draws, request._replace(sequence=sequence - draws.flag()))[0])
        else:
            change, times = draw_change(draws, request)
            trackers.record(SOURCE, change)
            stored, pending = {SOURCE}, pending | times

        unsent = trackers.links.unsent(SOURCE, LINK, 1)
        view = trackers.by_view[VIEW].summary() if trackers.by_view else None
        for ranges in (
            unite([unsent.history, unsent.times]),
            unite([view.pending, view.claimed]) if view else ALL_TIME,
        ):
            assert all(covers(ranges, time, time) for time in claimed | pending)
        cutoff = trackers.links.capped(SOURCE, 30, [links.SparedRows(LINK, 1, draws.one(0, 4, 9))])
        lines.append(msgspec.json.encode([action, claim, view, cutoff, unsent.times, trackers.to_json()]))
    return trackers, stored, claimed | pending


def run(name: str) -> list[bytes]:
    draws, lines = Draws(name), []
    with replaced(LIMITS):
        for _ in range(5):
            live(draws, lines, 40)
    return lines


NAMES = [f"trackers-{seed}" for seed in range(15)]
RECORDING = Recording(__file__, NAMES, run)


@pytest.mark.parametrize("name", NAMES)
def test_no_change_is_lost_and_the_states_are_the_recorded_ones(name: str) -> None:
    RECORDING.check(name)


if __name__ == "__main__":
    RECORDING.main()
