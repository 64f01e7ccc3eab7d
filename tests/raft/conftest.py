from __future__ import annotations

from pathlib import Path

import pytest

from tests.raft import oracle


@pytest.fixture(scope="session")
def harness(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Build etcd's Raft test harness, or skip the test if that is not possible."""
    try:
        return oracle.find_oracle(None, tmp_path_factory.mktemp("oracle"))
    except oracle.OracleUnavailable as exception:
        pytest.skip(f"the core is NOT compared with etcd's here: {exception}")
