"""The functions from which both dialects start."""

from iotdb_cluster.table_sql.bind.arrays.set_functions import SET_FUNCTIONS
from iotdb_cluster.table_sql.bind.grouping_sets import GROUPING
from iotdb_cluster.table_sql.bind.temporal.functions import TIME_FUNCTIONS
from iotdb_cluster.table_sql.functions.records import bound_function
from iotdb_cluster.table_sql.functions.registry import VALUE_FUNCTIONS

_MOD = bound_function(
    "mod(x, y)", lambda compiler, node: compiler.rules.arithmetic("%", *compiler.arguments(node)), subject="Numbers"
)
COMMON_FUNCTIONS = (*VALUE_FUNCTIONS, *TIME_FUNCTIONS, *SET_FUNCTIONS, GROUPING, _MOD)
