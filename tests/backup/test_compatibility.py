"""Which tables of a backup a cluster restores while some of its nodes run the previous release."""

from itertools import combinations
from types import SimpleNamespace

import pytest
from msgspec import UNSET

from iotdb_cluster.backup.restore.compatibility import check_supported
from iotdb_cluster.common.errors import CallerError

TABLES = [
    SimpleNamespace(full_name="table", is_internal=False, rollup=None),
    SimpleNamespace(full_name="readings", is_internal=True, rollup=None),
    SimpleNamespace(full_name="view", is_internal=False, rollup=SimpleNamespace(stalled=UNSET)),
    SimpleNamespace(full_name="stalled", is_internal=False, rollup=SimpleNamespace(stalled=((0, 9),))),
]


@pytest.mark.parametrize("tables", list(combinations(TABLES, 2)))
def test_only_kept_readings_and_stalled_views_need_the_upgrade(tables: tuple[SimpleNamespace, ...]) -> None:
    check_supported(tables, SimpleNamespace(kept_readings=True))
    if refused := ", ".join(table.full_name for table in tables if table.full_name in ("readings", "stalled")):
        with pytest.raises(CallerError, match=f"cannot restore {refused}: upgrade"):
            check_supported(tables, SimpleNamespace(kept_readings=False))
    else:
        check_supported(tables, SimpleNamespace(kept_readings=False))
