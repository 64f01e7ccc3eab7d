"""A refusal does not name or quote a materialized view on which the user has no privilege."""

import pytest

from iotdb_cluster.common.errors import CallerError
from tests.coordinator.views.support import create_user

VIEW = "CREATE MATERIALIZED VIEW {} AS SELECT date_bin(1h, time) AS time, meter, max({}) AS top FROM {} GROUP BY 1, 2"


@pytest.mark.parametrize(
    "statement",
    [
        "ALTER TABLE meters ALTER COLUMN n TYPE DOUBLE",
        "ALTER TABLE meters SET PROPERTIES TTL=86400000",
        "REFRESH MATERIALIZED VIEW shown",
    ],
)
def test_a_refusal_names_a_view_only_to_users_who_may_see_it(trial, sql, statement):
    sql("ALTER TABLE meters ADD COLUMN n INT32")
    sql(VIEW.format("hidden", "CAST(note AS INT32) + bitwise_and(n, 2)", "meters"))
    sql(VIEW.format("shown", "top", "hidden"))
    sql("INSERT INTO meters (time, meter, n, note) VALUES (now(), 'a', 1, 'text')")
    user = create_user(trial, "engineer", "ALTER ON plant.meters", "SELECT ON plant.shown")
    with pytest.raises(CallerError, match=r"'plant\.hidden'"):
        sql(statement)
    with pytest.raises(CallerError, match="on which you have no privilege") as refusal:
        user(statement)
    assert not any(word in refusal.value.message for word in ("hidden", "bitwise_and"))
