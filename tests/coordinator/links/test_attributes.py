"""The attributes of devices that have no rows for a while."""

from collections.abc import Iterator

import pytest

from tests.support.linked_clusters import LinkedClusters


@pytest.fixture
def pair() -> Iterator[LinkedClusters]:
    with LinkedClusters() as clusters:
        clusters.edge("CREATE TABLE meters (meter TAG, model ATTRIBUTE, kw DOUBLE)")
        clusters.edge("INSERT INTO meters VALUES (1, 'a', 'old', 1.0)")
        yield clusters


def model_of_next_row(pair: LinkedClusters) -> list[tuple[str | None]]:
    for _ in range(2):
        pair.flush()
    pair.edge(f"INSERT INTO meters (time, meter, kw) VALUES ({pair.now_ms}, 'a', 2.0)")
    pair.flush()
    return pair.center("SELECT model FROM meters")


def test_attributes_follow_the_first_row_that_is_sent_of_an_idle_device(pair: LinkedClusters) -> None:
    pair.link("since=2020-01-01")
    assert model_of_next_row(pair) == [("old",)]


def test_deleted_device_returns_without_its_attributes(pair: LinkedClusters) -> None:
    pair.link()
    pair.flush()
    pair.edge("DELETE DEVICES FROM meters WHERE meter = 'a'")
    assert model_of_next_row(pair) == [(None,)]
