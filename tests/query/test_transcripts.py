"""Compares SELECT, SHOW and COUNT results with transcripts recorded from a real IoTDB server."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from tests.query.naive_database import run_transcript

FACTS = Path(__file__).parent / "facts"
QUERIES = {
    "01_seed_battery": 32,
    "02_schema": 52,
    "04_raw_queries": 106,
    "05_aggregations": 128,
    "fuzz_1": 150,
    "fuzz_7": 150,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(QUERIES))
@pytest.mark.parametrize(
    "settings",
    [
        {"batch_rows": 1, "interval": 50},
        {"batch_rows": 3, "interval": 1000, "wire": True},
        {"batch_rows": 10_000, "interval": 1 << 40},
    ],
    ids=["tiny", "wire", "whole"],
)
def test_query_results_match_recorded_iotdb_transcripts(name: str, settings: dict[str, Any]) -> None:
    checked, bad = run_transcript(FACTS / f"{name}.transcript", **settings)
    assert not bad, "\n".join(bad)
    assert checked == QUERIES[name]
