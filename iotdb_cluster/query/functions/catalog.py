"""The functions of the tree dialect as SHOW FUNCTIONS lists them."""

from __future__ import annotations

from iotdb_cluster.query.functions.aggregates import AGGREGATIONS

_PACKAGE = "org.apache.iotdb.commons.udf.builtin."
# What the class is called behind UDTF, where that is not the name in capitals and small letters (TOP_K: TopK).
_CLASSES = {
    "E": "ConstE",
    "PI": "ConstPi",
    "LN": "Log",
    "STRING_CONTAINS": "Contains",
    "STRING_MATCHES": "Matches",
    "DIFFERENCE": "CommonValueDifference",
    "NON_NEGATIVE_DIFFERENCE": "NonNegativeValueDifference",
    "DERIVATIVE": "CommonDerivative",
}
_OF_STRINGS = {
    "LENGTH": "StrLength",
    "STARTSWITH": "StartsWith",
    "ENDSWITH": "EndsWith",
    "CONCAT": "Concat",
    "UPPER": "Upper",
    "LOWER": "Lower",
    "TRIM": "Trim",
    "STRCMP": "StrCompare",
    "LOCATE": "StrLocate",
}
_OTHERS = (
    "CONST SIN COS TAN ASIN ACOS ATAN SINH COSH TANH DEGREES RADIANS ABS SIGN CEIL FLOOR EXP LOG10 SQRT CHANGE_POINTS "
    "TIME_DIFFERENCE NON_NEGATIVE_DERIVATIVE TOP_K BOTTOM_K IN_RANGE ON_OFF ZERO_DURATION NON_ZERO_DURATION ZERO_COUNT "
    "NON_ZERO_COUNT EQUAL_SIZE_BUCKET_RANDOM_SAMPLE EQUAL_SIZE_BUCKET_AGG_SAMPLE EQUAL_SIZE_BUCKET_M4_SAMPLE JEXL M4 "
    "EQUAL_SIZE_BUCKET_OUTLIER_SAMPLE"
)
_SCALARS = ("CAST", "DIFF", "REPLACE", "ROUND", "SUBSTRING")

# Name -> class, of those that give one column of rows.
FUNCTIONS: dict[str, str] = {
    **{name: f"{_PACKAGE}UDTF{last}" for name, last in _CLASSES.items()},
    **{name: f"{_PACKAGE}String.UDTF{last}" for name, last in _OF_STRINGS.items()},
    **{name: f"{_PACKAGE}UDTF{name.title().replace('_', '')}" for name in _OTHERS.split()},
}


def all_functions() -> list[tuple[str, str, str, str]]:
    """Name, kind, class and state of each."""
    rows = [(name, "built-in UDTF", FUNCTIONS[name], "AVAILABLE") for name in sorted(FUNCTIONS)]
    rows += [(name.upper(), "native", "", "AVAILABLE") for name in sorted(AGGREGATIONS)]
    return rows + [(name, "built-in scalar", "", "AVAILABLE") for name in _SCALARS]
