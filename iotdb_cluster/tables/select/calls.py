"""How a function is defined, and how the arguments of a call are checked against its definition."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from enum import Enum

from iotdb_cluster.common.columns import ClientType
from iotdb_cluster.tables.errors import semantic_error
from iotdb_cluster.tables.select.times import Calendar
from iotdb_cluster.tables.select.values import Type, Value, common_type, computed, type_name, widened


class Kind(Enum):
    SCALAR = "Scalar"
    AGGREGATE = "Aggregate"
    WINDOW = "Window"


@dataclass(frozen=True, slots=True)
class Parameter:
    """`accepts` is empty for any type. An argument is converted to `converted`; `shared` ones to their common type."""

    name: str
    accepts: tuple[ClientType, ...] = ()
    converted: ClientType | None = None
    shared: bool = False
    optional: bool = False


@dataclass(frozen=True, slots=True)
class Call:
    """Checked arguments. An aggregate or window function also has DISTINCT, FILTER, IGNORE NULLS and OVER, as SQL."""

    values: Sequence[Value]
    calendar: Calendar
    distinct: bool = False
    filter: str = ""
    ignore_nulls: bool = False
    over: str = ""

    @property
    def sql(self) -> list[str]:
        return [value.sql for value in self.values]

    def apply(self, function: str, *arguments: str, where: str = "", is_sorted: bool = False) -> str:
        """Return a call of one of DuckDB's aggregate or window functions with the modifiers of this call."""
        if conditions := " AND ".join(filter(None, (self.filter, where))):
            # Aggregates skip nulls. With FILTER, DuckDB needs memory quadratic in the number of aggregates.
            arguments = (*arguments[:-1], f"CASE WHEN {conditions} THEN {arguments[-1]} END")
        inside = "DISTINCT " * self.distinct + ", ".join(arguments) + " IGNORE NULLS" * self.ignore_nulls
        return f"{function}({inside}{f' ORDER BY {arguments[0]}' if is_sorted else ''}){self.over}"


@dataclass(frozen=True, slots=True)
class Function:
    """One entry of the function table.

    `returns` None means the type of x. `build` returns DuckDB's SQL; a string is the name of a DuckDB
    function with the same arguments, or a template if it has braces; None marks a function that the expression
    compiler translates. `example` is "call -> results" over the sample table of the reference. With `variadic`, the
    last parameter repeats. A `fallible` function can fail for some values.
    """

    name: str
    parameters: tuple[Parameter, ...]
    returns: ClientType | None
    build: str | Callable[[Call], str] | None
    description: str
    example: str
    kind: Kind = Kind.SCALAR
    variadic: bool = False
    fallible: bool = False

    @property
    def signature(self) -> str:
        required = ", ".join(parameter.name for parameter in self.parameters if not parameter.optional)
        optional = "".join(f" [, {parameter.name}]" for parameter in self.parameters if parameter.optional)
        return f"{self.name}({required}{optional}{', ...' * self.variadic})"

    def checked(self, values: Sequence[Value]) -> list[Value]:
        """Return the arguments converted for their parameters. Raises CallerError."""
        required = sum(not parameter.optional for parameter in self.parameters)
        if len(values) < required or (len(values) > len(self.parameters) and not self.variadic):
            raise semantic_error(f"wrong number of arguments for {self.signature}: {len(values)}")
        pairs = [(self.parameters[min(index, len(self.parameters) - 1)], value) for index, value in enumerate(values)]
        for parameter, value in pairs:
            if parameter.accepts and value.type is not None and value.type not in parameter.accepts:
                accepted = ", ".join(kind.name for kind in parameter.accepts)
                raise semantic_error(
                    f"{parameter.name} in {self.signature} cannot be {type_name(value.type)}: it accepts {accepted}"
                )
        shared = common_type((value.type for parameter, value in pairs if parameter.shared), self.name)
        return [widened(value, _target(parameter, value, shared)) for parameter, value in pairs]

    def translate(self, call: Call) -> Value:
        build = self.build or self.name
        if not isinstance(build, str):
            sql = build(call)
        elif "{" in build:
            sql = build.format(*call.sql)
        else:
            sql = call.apply(build, *call.sql)
        if self.returns is not None:
            return computed(sql, self.returns)
        return computed(sql, call.values[[parameter.name for parameter in self.parameters].index("x")].type)


def _target(parameter: Parameter, value: Value, shared: Type) -> Type:
    if parameter.shared:
        return shared
    if parameter.converted is not None:
        return parameter.converted
    return parameter.accepts[0] if value.type is None and parameter.accepts else value.type
