"""The functions from which both dialects start."""

from iotdb_cluster.table_sql.bind.arrays.set_functions import SET_FUNCTIONS
from iotdb_cluster.table_sql.bind.expressions import value_function
from iotdb_cluster.table_sql.bind.grouping_sets import GROUPING
from iotdb_cluster.table_sql.bind.temporal.functions import TIME_FUNCTIONS
from iotdb_cluster.table_sql.functions.arrays import ARRAY_FUNCTIONS
from iotdb_cluster.table_sql.functions.registry import VALUE_FUNCTIONS

COMMON_FUNCTIONS = (
    *VALUE_FUNCTIONS,
    *TIME_FUNCTIONS,
    *SET_FUNCTIONS,
    *(value_function(signature, build, subject="Arrays") for signature, build in ARRAY_FUNCTIONS.items()),
    value_function("mod(x, y)", lambda rules, x, y: rules.arithmetic("%", x, y), subject="Numbers"),
    GROUPING,
)
