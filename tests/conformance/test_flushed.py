"""Replays a transcript of Apache IoTDB 0.12.5 with a flush and a merge before each statement."""

from pathlib import Path

import pytest

from tests.conformance import run
from tests.support.processes import Processes

pytestmark = pytest.mark.slow

HERE = Path(__file__).parent
STATEMENTS = 200


def test_responses_match_iotdb_transcript_when_flushed_after_each_statement(cluster: Processes) -> None:
    flushing = run.Flusher(cluster, every=1)
    path = HERE / "transcripts" / "fuzz_8.transcript"
    right, wrong = run.replay("127.0.0.1", cluster.ports[2], path, flushing.before, STATEMENTS)
    flushing.close()
    assert not wrong, "\n".join(wrong)
    assert right == flushing.flushes == STATEMENTS
    assert flushing.peak_files > 0
    assert cluster.complaints() == []
