"""Replays transcripts at microsecond and nanosecond precision. `make conformance PRECISION=us` replays all of them."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.support import replay
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

TRANSCRIPTS = Path(__file__).parent / "transcripts"


@pytest.mark.parametrize(("precision", "odd"), [("us", 0), ("ns", 1)])
def test_responses_match_transcripts_at_us_and_ns_precision(
    new_cluster: Callable[..., Processes], precision: str, odd: int
) -> None:
    """Responses match the transcripts at microsecond and nanosecond precision.

    Each precision replays all handwritten transcripts and half of the generated ones.
    """
    files = [*sorted(TRANSCRIPTS.glob("0*")), *sorted(TRANSCRIPTS.glob("fuzz_*"))[odd::2]]
    with new_cluster(nodes=1, timestamp_precision=precision) as cluster:
        for path in files:
            right, wrong = replay.replay("127.0.0.1", cluster.ports[0], path)
            assert not wrong, "\n".join(wrong)
            assert right == len(list(replay.cases(path)))
        assert cluster.complaints() == []
