import pytest

from iotdb_cluster.common.value_masking import error_without_values, without_values
from iotdb_cluster.tables.errors import semantic_error

# What is in brackets must be masked.
TABLE_STATEMENTS = [
    "UPDATE t SET name = ['O''Hara'], kw = kw * [1.5e3], ok = [TRUE] WHERE site = 'a' AND time >= 2026-03-01T09:00:00",
    "DELETE FROM t WHERE site IN ('a', 'b') AND time BETWEEN 5 AND now() - 1h AND kw BETWEEN [1] AND [2]",
    "DELETE FROM t WHERE (['Anna'] = name OR NOT 'a' = t.site) AND time < TIMESTAMP '2026-01-01' - INTERVAL '1' DAY",
    "DELETE FROM t WHERE coalesce(name, site) = ['Anna'] AND (site, \"Name\") IN ((['a'], ['Anna']))",
    "UPDATE t SET name = CASE WHEN site = 'a' THEN concat(site, ['Anna']) ELSE [X'41'] END WHERE date = ['1980-02-03']",
    "SELECT [5], date_bin(1h, time) FROM t WHERE site = (SELECT site FROM u WHERE name LIKE ['An%']) LIMIT 10",
    "UPDATE t SET name = [$x$Anna$x$ WHERE site = 'a']",
    "UPDATE t SET name = E['An\\'na' WHERE site = 'a']",
    "DELETE FROM t WHERE site = $1 AND name = ['cut of]",
]
TREE_STATEMENTS = ['SELECT s1 FROM root.a.1.`b 2` WHERE time > 5 AND s1 = ["Anna"] AND root.a.time = [7] LIMIT 3']


@pytest.mark.parametrize("marked", [*TABLE_STATEMENTS, *TREE_STATEMENTS])
def test_only_times_and_tags_stay(marked):
    pieces = marked.replace("]", "[").split("[")
    public_columns = None if marked in TREE_STATEMENTS else lambda _: {"time", "site"}
    assert without_values("".join(pieces), public_columns) == "***".join(pieces[::2])


def test_comments_are_removed():
    assert without_values("DELETE /* Anna */FROM t -- Anna", lambda _: ()).split() == ["DELETE", "FROM", "t"]


def test_an_error_is_logged_without_its_message():
    assert error_without_values(semantic_error("cannot cast this text: Anna")) == "error 701"
    assert error_without_values(ValueError("Anna")) == "ValueError"
