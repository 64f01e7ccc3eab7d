"""What a center removes and holds for a single request, whatever its edge has announced."""

import pytest
from msgspec.structs import replace

from iotdb_cluster.links.messages import Announce, Repair
from iotdb_cluster.runtime.channels import ChannelError
from tests.coordinator.links.memory_link import DELETES_PER_DAY, MemoryLink
from tests.coordinator.links.test_receiver import respond

ROWS = 20  # of the fixture `current`, at the times from 0 on


def counting_request(link: MemoryLink, deleted: int) -> Repair:
    """Delete the first rows at the edge, and return the request that counts them. The sender stops before it asks."""
    link.delete(0, deleted - 1)
    link.intercept = lambda request: ChannelError("cut", is_lasting=True) if isinstance(request, Announce) else None
    link.wait(11)
    return link.sent(Repair)[-1]


@pytest.mark.parametrize("is_scoped", [False, True])
@pytest.mark.parametrize("announced", [None, 0, DELETES_PER_DAY, DELETES_PER_DAY + 2])
@pytest.mark.parametrize("deleted", [1, DELETES_PER_DAY, DELETES_PER_DAY + 1])
def test_the_larger_of_the_announced_and_the_found_rows_must_fit_the_allowance(
    current: MemoryLink, deleted: int, announced: int | None, is_scoped: bool
) -> None:
    request = counting_request(current, deleted)
    response = respond(current, replace(request, announced=announced, scope=request.scope if is_scoped else None))
    needed = 0 if announced is None else max(deleted, announced)
    is_held = needed > (DELETES_PER_DAY if is_scoped else 0)  # without a scope, each removal needs an approval
    removed = deleted if needed and not is_held else 0
    assert (response.surplus, response.newest_surplus, response.is_held) == (deleted, deleted - 1, is_held)
    assert len(current.rows(current.center)) == ROWS - removed
    record = current.site.table("meters")
    assert (record.held, record.removed) == (needed * is_held, removed)
    assert not is_held or record.held_until == deleted - 1


@pytest.mark.parametrize(("complete_from", "surplus"), [(None, 0), (0, 5), (4, 1), (5, 0)])
def test_only_rows_from_the_complete_time_on_are_surplus(
    current: MemoryLink, complete_from: int | None, surplus: int
) -> None:
    response = respond(current, replace(counting_request(current, 5), announced=5, complete_from=complete_from))
    assert (response.surplus, len(current.rows(current.center))) == (surplus, ROWS - surplus)
    assert current.site.table("meters").removed == surplus
