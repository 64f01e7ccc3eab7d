"""Limits the columns that writes add to a table if their account is limited by tag, and so shares it with others.

A column's comment names the account. The count thus holds on all nodes and after a restore, and falls when the column
is dropped or gets another comment. The meta group applies this quota too, so changing it needs a cluster level.
"""

from __future__ import annotations

from collections.abc import Collection, Sequence

from msgspec import structs

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.mqtt_rules import TABLE_COLUMNS_BY_RULES_MAX
from iotdb_cluster.common.postgres.quoting import quote_string
from iotdb_cluster.dialects.write_outcomes import account_limit
from iotdb_cluster.tables.catalog import Category, TableColumn
from iotdb_cluster.tables.column_origins import ORIGIN_PREFIX, without_origin

ACCOUNT_COLUMNS_MAX = 500
ACCOUNT_TAGS_MAX = 10
SHARED_TAGS_MAX = 50  # limited accounts add no tag to a table that has this many
_ACCOUNT_CHARS_MAX = 128
_WRITE_PREFIX = "added by a write"


def account_origin(account: str, prefix: str = _WRITE_PREFIX) -> str:
    """Return the beginning of the comment for a column that a limited account adds."""
    return f"{prefix} from {quote_string(account[:_ACCOUNT_CHARS_MAX])}"


def added_by(account: str, column: TableColumn) -> TableColumn:
    """Return a new column with the comment that names its limited account, if there is one."""
    return structs.replace(column, comment=account_origin(account)) if account else column


def is_added_by_limited_account(column: TableColumn) -> bool:
    return (column.comment or "").startswith((_WRITE_PREFIX, f"{ORIGIN_PREFIX} from '"))


def without_sender(column: TableColumn) -> TableColumn:
    """Return a column whose comment names neither the account nor the device that added it."""
    if (column.comment or "").startswith(f"{_WRITE_PREFIX} from '"):
        return structs.replace(column, comment=_WRITE_PREFIX)
    return without_origin(column)


class ColumnQuota:
    """Counts the columns that a limited account adds to those of a table. An empty account has no quota."""

    def __init__(self, account: str, columns: Collection[TableColumn], *, is_new_table: bool = False) -> None:
        origins = account_origin(account), account_origin(account, ORIGIN_PREFIX)
        own = [column for column in columns if (column.comment or "").startswith(origins)]
        self._account = account
        self._own_columns = len(own)
        self._free_columns = TABLE_COLUMNS_BY_RULES_MAX - len(columns)
        self._free_tags = SHARED_TAGS_MAX - _tag_count(columns)
        if not is_new_table:
            self._free_tags = min(self._free_tags, ACCOUNT_TAGS_MAX - _tag_count(own))

    def take(self, added: Sequence[TableColumn], columns_max: int = ACCOUNT_COLUMNS_MAX) -> CallerError | None:
        """Count new columns, or return an error and count none."""
        if not (self._account and added):
            return None
        tags = _tag_count(added)
        if tags and tags > self._free_tags:
            quota = f"{ACCOUNT_TAGS_MAX} tags, until the table has {SHARED_TAGS_MAX}"
        elif len(added) > min(self._free_columns, columns_max - self._own_columns):
            quota = f"{columns_max} columns, until the table has {TABLE_COLUMNS_BY_RULES_MAX:,}"
        else:
            self._own_columns += len(added)
            self._free_columns -= len(added)
            self._free_tags -= tags
            return None
        return account_limit(f"a sender with grants by tag may add {quota}; correct its keys, or use ALTER TABLE")


def _tag_count(columns: Collection[TableColumn]) -> int:
    return sum(column.category is Category.TAG for column in columns)
