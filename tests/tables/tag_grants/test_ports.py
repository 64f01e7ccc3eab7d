"""A sample of `make agree-grants`."""

from pathlib import Path

import pytest

from tests.tables.tag_grants.agree import run_round
from tests.tables.tag_grants.ports import WRITERS


@pytest.mark.slow
def test_limited_users_get_the_responses_of_a_copy_on_all_ports(tmp_path: Path) -> None:
    counts = run_round(tmp_path, seed=1, number=0, count=72)
    assert all(counts[f"{writer.__name__} {outcome}"] for writer in WRITERS for outcome in ("stored", "rejected"))
    assert all(counts[f"{port} rows"] >= 5 for port in ("thrift", "prepared", "rest", "postgres")), counts
    assert min(counts["views with rows"], counts["views refused"]) >= 20, counts
