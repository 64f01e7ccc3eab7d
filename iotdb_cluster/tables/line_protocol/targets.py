"""Chooses the table for a measurement, so that sources that InfluxDB keeps apart never share one."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Mapping

import msgspec

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN, TABLE_NAME_CHARS_MAX
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.dialects.write_outcomes import limit_exceeded
from iotdb_cluster.tables.catalog import TIME_COLUMN, Category, LineSource, Table, TableColumn
from iotdb_cluster.tables.errors import TableStatus, table_error
from iotdb_cluster.tables.line_protocol.escapes import legacy_name
from iotdb_cluster.tables.senders import ANY_SENDER, Sender

VARIANTS_MAX = 32  # numbered names for one table or column
NEW_TABLE = {TIME_COLUMN: TableColumn(TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME)}


class LineTarget(msgspec.Struct, frozen=True):
    """The table for the lines of a source, and the rules that apply to them."""

    scope: ObjectName
    source: LineSource
    columns: Mapping[str, TableColumn]
    precision: str
    table_id: int = 0  # 0 if the table does not exist
    is_claimed: bool = False  # the catalog already assigns the table to the source
    keeps_backslashes: bool = True
    oldest: int = INT64_MIN  # the earliest time that the TTL admits
    imported_from: str = ""  # see `Table.imported_from`
    shares_claim: bool = False  # see `Table.shares_claim`; also if the sender is about to claim the table in that way
    sender: Sender = ANY_SENDER
    renamed_labels: Mapping[str, TableColumn] = {}  # see `Table.renamed_labels`
    may_widen: bool = False  # the sender may change the table's columns; a server before 0.10.0 never sets it
    unwidened: Mapping[str, str] = {}  # the fields that could not be widened, each with the reason and a remedy


def table_scope(database: str, table: str) -> ObjectName:
    """Return the `ObjectName` that identifies a table, so that client code need not import `auth`."""
    return ObjectName(database, table)


def add_suffix(name: str, suffix: object) -> str:
    ending = f"__{suffix}".lower()[: TABLE_NAME_CHARS_MAX // 2]
    return name[: TABLE_NAME_CHARS_MAX - len(ending)] + ending


def numbered_names(name: str) -> Iterator[str]:
    """Yield `name`, `name__2`, `name__3` and so on."""
    yield name
    yield from (add_suffix(name, number) for number in range(2, VARIANTS_MAX + 1))


def first_name(free_names: Iterable[str], spelling: str) -> str:
    for name in free_names:
        return name
    raise limit_exceeded(f"'{spelling}' has more than {VARIANTS_MAX} variants: rename it in the sender")


def case_conflict(name: str, spelling: str) -> CallerError:
    text = f"'{name}' differs only in case from '{spelling}', which was written first: rename it in the sender"
    return table_error(TableStatus.ILLEGAL_NAME, text)


def resolve_measurement(measurement: str, table_named: Callable[[str], Table | None]) -> str:
    """Return the name under which to store a measurement: its legacy form if an older table already uses that."""
    legacy = legacy_name(measurement)
    table = None if legacy == measurement else table_named(legacy.lower())
    return measurement if table is None or table.keeps_backslashes else legacy


def table_name(source: LineSource, table_named: Callable[[str], Table | None]) -> str:
    """Return the name of the table that a source has claimed, or else of the one that it should claim or create."""
    plain = source.measurement.lower()
    first = table_named(plain)
    if first is not None and first.line_source == source:
        return plain
    with_policy = add_suffix(plain, source.policy)
    for names in zip(numbered_names(with_policy), numbered_names(plain), strict=True):
        for table in map(table_named, names):
            if table is not None and table.line_source == source:
                return table.name

    def is_free(name: str) -> bool:
        table = table_named(name)
        return table is None or (table.line_source is None and table.spelling in (None, source.measurement))

    is_prepared = table_named(with_policy) is not None and is_free(with_policy)
    has_other_policy = first is not None and first.line_source is not None and first.line_source.policy != source.policy
    return first_name(filter(is_free, numbered_names(with_policy if is_prepared or has_other_policy else plain)), plain)


def shared_table(source: LineSource, default_policy: str, table_named: Callable[[str], Table | None]) -> Table | None:
    """Return the table that a source without one of its own shares with the limited sender that has claimed it."""
    plain = source.measurement.lower()
    for table in map(table_named, (add_suffix(plain, source.policy), plain)):
        if table is not None and table.shares_claim and (claim := table.line_source) is not None:
            has_same_names = (claim.database.lower(), claim.measurement.lower()) == (source.database.lower(), plain)
            if has_same_names and source.policy in (claim.policy, default_policy):
                return table
    return None


def has_other_case(table: Table, database: str, measurement: str) -> bool:
    """Return whether these names are neither in lower case nor spelled as in a table's shared claim.

    Their lines go to that table only if the sender cannot create another one.
    """
    if not table.shares_claim or (claim := table.line_source) is None:
        return False
    pairs = (database, claim.database), (measurement, claim.measurement)
    return any(name not in (claimed, name.lower()) for name, claimed in pairs)
