"""Release 0.6.0, which reads meta snapshots up to version 2, refuses newer backups at once."""

import pytest

from iotdb_cluster.meta import MetaState
from tests.support.meta_model import bootstrap


@pytest.mark.parametrize("level", [8, 9])
def test_backups_get_the_newer_version_because_any_level_may_have_newer_files(level):
    state = MetaState()
    state.apply(1, bootstrap(level=level, replication=3)).unwrap()
    assert state.dump().startswith(b"META\x02")
    assert state.dump(for_backup=True).startswith(b"META\x03")
    assert MetaState.load(state.dump(for_backup=True)).dump() == state.dump()
