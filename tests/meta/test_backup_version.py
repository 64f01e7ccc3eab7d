"""Release 0.6.0, which reads meta snapshots up to version 2, refuses the backups of level 9 at once."""

import pytest

from iotdb_cluster.meta import MetaState
from tests.support.meta_model import bootstrap


@pytest.mark.parametrize(("level", "head"), [(8, b"META\x02"), (9, b"META\x03")])
def test_only_backups_that_may_have_newer_files_get_the_newer_version(level, head):
    state = MetaState()
    state.apply(1, bootstrap(level=level, replication=3)).unwrap()
    assert state.dump().startswith(b"META\x02")
    assert state.dump(for_backup=True).startswith(head)
    assert MetaState.load(state.dump(for_backup=True)).dump() == state.dump()
