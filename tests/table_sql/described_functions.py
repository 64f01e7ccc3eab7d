"""The functions in the reference of table sessions."""

from iotdb_cluster.table_sql.bind.table_dialect import TABLE_DIALECT
from iotdb_cluster.table_sql.functions.reference import described_functions

FUNCTIONS = described_functions(TABLE_DIALECT.functions)
