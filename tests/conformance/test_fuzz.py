"""A short run of the request fuzzer in `fuzz.py`."""

from collections.abc import Callable

import pytest

from tests.conformance import fuzz
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

SECONDS = 6.0


def test_node_survives_fuzzed_statements_and_frames(new_cluster: Callable[..., Processes]) -> None:
    with new_cluster(nodes=1) as cluster:
        sent, wrong = fuzz.run(cluster, SECONDS, seed=2)
    assert not wrong, "\n".join(wrong)
    assert sent > 0
