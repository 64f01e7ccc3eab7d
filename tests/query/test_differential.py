"""Real clusters compared with the model and with each other on random scripts. `agree.py` runs more of them."""

from collections.abc import Callable

import pytest

from tests.query import agree
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

QUERIES = 200


def test_random_queries_match_the_model_on_one_and_three_nodes(new_cluster: Callable[..., Processes]) -> None:
    single, three = new_cluster(nodes=1), new_cluster(nodes=3)
    with single, three:
        done, disagreement = agree.run([single.ports, three.ports], QUERIES, seed=1, every_port=True)
        agree.run_tree_script(agree.FleetScript(1, devices=40), [single.ports, three.ports], 40, every_port=False)
        complaints = [*single.complaints(), *three.complaints()]
    assert not disagreement, disagreement
    assert done >= QUERIES
    assert complaints == []


@pytest.mark.parametrize("precision", ["us", "ns"])
def test_random_queries_match_the_model_with_microsecond_and_nanosecond_timestamps(
    new_cluster: Callable[..., Processes], precision: str
) -> None:
    with new_cluster(nodes=1, timestamp_precision=precision) as cluster:
        done, disagreement = agree.run([cluster.ports], 2 * QUERIES, seed=2, every_port=True, precision=precision)
        complaints = cluster.complaints()
    assert not disagreement, disagreement
    assert done >= 2 * QUERIES
    assert complaints == []
