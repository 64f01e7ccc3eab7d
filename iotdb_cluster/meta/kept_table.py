"""The definition of the table that holds kept MQTT messages. This is a stored format."""

from __future__ import annotations

from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.tables.catalog import KEPT_DATABASE, TIME_COLUMN, Category, Table, TableColumn

_COLUMNS = (
    (TIME_COLUMN, ClientType.TIMESTAMP, Category.TIME),
    ("writer", ClientType.STRING, Category.TAG),  # a node and its start number
    ("sequence", ClientType.STRING, Category.TAG),  # orders a writer's messages of one time, and marks bare payloads
    ("user_name", ClientType.STRING, Category.FIELD),
    ("account", ClientType.STRING, Category.FIELD),  # see `mqtt_records.account_of`
    ("address", ClientType.STRING, Category.FIELD),
    ("topic", ClientType.STRING, Category.FIELD),
    ("sample", ClientType.STRING, Category.FIELD),
    ("error", ClientType.STRING, Category.FIELD),
    ("content", ClientType.STRING, Category.FIELD),
    ("bytes", ClientType.INT64, Category.FIELD),  # counts towards the quotas; 0 once replayed, -1 if superseded
)
# The id is the same in all clusters, so that a full restore can add a backup's messages to those of its target.
KEPT_TABLE = Table(
    KEPT_DATABASE,
    "kept_messages",
    tuple(TableColumn(*column, id=number) for number, column in enumerate(_COLUMNS)),
    id=2**31 - 1,
    next_column_id=len(_COLUMNS),
)
