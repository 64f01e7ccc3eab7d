"""Which tables of a backup a cluster restores while some of its nodes run the previous release."""

from itertools import combinations
from types import SimpleNamespace

import pytest
from msgspec import UNSET

from iotdb_cluster.backup.restore.compatibility import check_supported
from iotdb_cluster.common.errors import CallerError


def table(name: str, **differences: object) -> SimpleNamespace:
    return SimpleNamespace(**{"full_name": name, "is_internal": False, "rollup": None, "alert": None} | differences)


TABLES = [
    table("table"),
    table("readings", is_internal=True),
    table("view", rollup=SimpleNamespace(stalled=UNSET)),
    table("stalled", rollup=SimpleNamespace(stalled=((0, 9),))),
    table("alert", rollup=SimpleNamespace(stalled=UNSET), alert=object()),
]
UPGRADING = SimpleNamespace(kept_readings=False, alerts=False)


@pytest.mark.parametrize("tables", list(combinations(TABLES, 2)))
def test_only_kept_readings_stalled_views_and_alerts_need_the_upgrade(tables: tuple[SimpleNamespace, ...]) -> None:
    check_supported(tables, SimpleNamespace(kept_readings=True, alerts=True))
    if refused := ", ".join(each.full_name for each in tables if each.full_name in ("readings", "stalled", "alert")):
        with pytest.raises(CallerError, match=f"cannot restore {refused}: upgrade"):
            check_supported(tables, UPGRADING)
    else:
        check_supported(tables, UPGRADING)
