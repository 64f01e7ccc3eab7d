"""The functions in the reference of table sessions."""

from iotdb_cluster.tables.select.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.tables.select.functions.reference import described_functions

FUNCTIONS = described_functions(TABLE_DIALECT.functions)
