"""Real clusters compared with the model and with each other on random scripts. `agree.py` runs more of them."""

from collections.abc import Callable

import pytest

from tests.query import agree
from tests.support.processes import Processes

pytestmark = pytest.mark.slow(seconds=45)

QUERIES = 200


def test_one_node_three_nodes_and_the_model_agree(new_cluster: Callable[..., Processes]) -> None:
    one, three = new_cluster(nodes=1), new_cluster(nodes=3)
    with one, three:
        done, wrong = agree.run([one.ports, three.ports], QUERIES, seed=1, every_port=True)
        agree.run_tree_script(agree.FleetScript(1, devices=40), [one.ports, three.ports], 40, every_port=False)
        complaints = [*one.complaints(), *three.complaints()]
    assert not wrong, wrong
    assert done >= QUERIES
    assert complaints == []


@pytest.mark.parametrize("precision", ["us", "ns"])
def test_a_node_of_another_unit_and_the_model_agree(new_cluster: Callable[..., Processes], precision: str) -> None:
    with new_cluster(nodes=1, timestamp_precision=precision) as cluster:
        done, wrong = agree.run([cluster.ports], 2 * QUERIES, seed=2, every_port=True, precision=precision)
        complaints = cluster.complaints()
    assert not wrong, wrong
    assert done >= 2 * QUERIES
    assert complaints == []
