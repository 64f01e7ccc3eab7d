"""Translates calls of the system functions."""

from __future__ import annotations

import typing
from collections.abc import Sequence
from dataclasses import replace
from functools import partial

from sqlglot import exp

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.table_sql.bind.arrays.expansion import SetCall, array_rows
from iotdb_cluster.table_sql.bind.arrays.set_functions import set_function
from iotdb_cluster.table_sql.bind.expressions import BoundFunction, SqlCompiler, bound_function, value_function
from iotdb_cluster.table_sql.bind.scopes import Workspace
from iotdb_cluster.table_sql.errors import unsupported
from iotdb_cluster.table_sql.expressions.arrays import element_type, output_text
from iotdb_cluster.table_sql.expressions.calls import Parameter, Volatility
from iotdb_cluster.table_sql.expressions.result_sizes import copied_size, formatted_size
from iotdb_cluster.table_sql.expressions.rules import TypeRules
from iotdb_cluster.table_sql.expressions.tree import Sql
from iotdb_cluster.table_sql.expressions.types import (
    INDEXED_ELEMENT,
    INT16,
    INT32,
    INT64,
    OBJECT_TYPES,
    OID,
    SQL_TYPES,
    STRING,
    STRING_TYPES,
    ArrayType,
    QueryType,
    Type,
)
from iotdb_cluster.table_sql.expressions.values import NULL, SqlValue, computed_value, constant, failure, widen
from iotdb_cluster.table_sql.functions.java_format import SPECIFIER_BYTES_MAX
from iotdb_cluster.table_sql.functions.registry import postgres_functions
from iotdb_cluster.table_sql.postgres.numerics import WHOLE
from iotdb_cluster.table_sql.postgres.rules import converts_implicitly, is_unknown, no_function
from iotdb_cluster.table_sql.postgres.system.rules import CatalogRules
from iotdb_cluster.table_sql.postgres.type_names import postgres_type, type_of_name, type_of_oid
from iotdb_cluster.tables.catalog import INFORMATION_SCHEMA
from iotdb_cluster.tables.errors import semantic_error, sqlstate_of
from iotdb_cluster.tables.pg_catalog.functions import SYSTEM_FUNCTIONS, SystemFunction
from iotdb_cluster.tables.pg_catalog.relations import PG_CATALOG

_MISSING_OBJECT_STATES = ("3F000", "42P01")  # of a schema, and of a table
_RECORD_FIELDS: dict[str, Type] = {"x": INT16, "n": INT32}


def _rules(compiler: SqlCompiler) -> CatalogRules:
    return typing.cast("CatalogRules", compiler.rules)


def _system_call(overloads: Sequence[SystemFunction], compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    rules, values = _rules(compiler), compiler.arguments(node)
    for function in overloads:
        if (names := function.parameter_types(len(values))) is None:
            continue
        returns = type_of_oid(TYPES_BY_NAME[function.returns].oid)
        try:
            arguments = [_argument(rules, value, name) for value, name in zip(values, names, strict=True)]
            if None in arguments:
                continue
            if function.compute is None:
                return widen(NULL, returns)
            return rules.call(function.compute, list(filter(None, arguments)), returns, strict=function.strict)
        except CallerError as error:
            if (sqlstate := sqlstate_of(error)) not in _MISSING_OBJECT_STATES:
                raise
            # Clients guard such a call with a test that the object exists, so it must fail only if it is reached.
            return computed_value(
                Sql("CAST({} AS {})", failure(error.message, sqlstate=sqlstate), SQL_TYPES[returns]), returns
            )
    raise no_function(node.name, values)


def _argument(rules: CatalogRules, value: SqlValue, parameter: str) -> SqlValue | None:
    """Convert an argument to the type of a parameter, or return None if there is no implicit conversion."""
    if parameter == "printed":
        return output_text(value, rules.cast)
    if value.is_untyped and parameter == "regclass":  # so that a parameter is described as text
        value = rules.cast(value, STRING)
    is_name = value.type in STRING_TYPES
    is_text = parameter == "any" or (parameter == "key" and is_name)
    target = STRING if is_text else OID if parameter == "key" else type_of_name(parameter)
    is_accepted = (
        parameter == "any"
        or converts_implicitly(value, target)
        or (target in OBJECT_TYPES and is_name)
        or (target is OID and value.type in OBJECT_TYPES)
        or (target is INT64 and value.type == WHOLE)
    )
    return replace(rules.cast(value, target), placeholder=value.placeholder) if is_accepted else None


def _type_of(_rules: TypeRules, value: SqlValue) -> SqlValue:
    kind = TYPES_BY_NAME["unknown"] if is_unknown(value) else postgres_type(value.type)
    return constant(kind.oid, QueryType.REGTYPE)


def _expand_array(workspace: Workspace, array: SqlValue) -> SetCall:
    """Translate _pg_expandarray, which pairs each column number `x` of a key with its position `n`."""
    if element_type(array) is not INT16:
        raise unsupported("_pg_expandarray of this type")

    def element(position: Sql, numbers: SqlValue) -> Sql:
        return Sql("struct_pack(x := {}[{position} + 1], n := CAST({position} + 1 AS INTEGER))", numbers, position)

    return array_rows(workspace, array)._replace(column=workspace.new_column(INDEXED_ELEMENT), element=element)


def _partition_ancestors(workspace: Workspace, relation: SqlValue) -> SetCall:
    """Return no rows, because no table is a partition."""
    return array_rows(workspace, constant((), ArrayType(workspace.rules.cast(relation, QueryType.REGCLASS).type)))


def _misplaced_call(_compiler: SqlCompiler, node: exp.Anonymous) -> SqlValue:
    """Refuse a function with an effect. The port runs the valid calls itself, so they do not reach the translator."""
    raise semantic_error(
        f"{node.name} must be a whole column of a plain SELECT, with all its arguments; see docs/postgres.md"
    )


def qualified_value(compiler: SqlCompiler, node: exp.Dot) -> SqlValue:
    """Translate a function with its schema, or a field of a record."""
    if isinstance(node.expression, exp.Anonymous) and node.this.name in (PG_CATALOG, INFORMATION_SCHEMA):
        return compiler.value(node.expression)
    if isinstance(node.this, exp.Paren) and node.name in _RECORD_FIELDS:
        record = compiler.value(node.this)
        if record.type is INDEXED_ELEMENT:
            return computed_value(Sql("struct_extract({}, '{}')", record, node.name), _RECORD_FIELDS[node.name])
    raise unsupported(f"the field or function {node.name}")


def _record(overloads: Sequence[SystemFunction]) -> BoundFunction:
    """Return the record of a system function. Its last overload may omit leading arguments of the first."""
    specs = overloads[0].parameters.split()
    omitted = len(specs) - len(overloads[-1].parameters.split())
    is_template = overloads[0].parameters.endswith("*")
    return bound_function(
        f"{overloads[0].name}()",
        partial(_system_call, overloads),
        parameters=tuple(
            Parameter(spec.rstrip("?*"), optional=index < omitted or spec[-1] in "?*")
            for index, spec in enumerate(specs)
        ),
        variadic=is_template,
        volatility=Volatility.STABLE,
        result_size=formatted_size(SPECIFIER_BYTES_MAX) if is_template else copied_size,
    )


_EFFECTS = (
    "set_config(name, value, is_local)",
    "pg_sleep(seconds)",
    "pg_cancel_backend(pid)",
    "pg_terminate_backend(pid)",
)
CATALOG_FUNCTIONS = postgres_functions(
    "System",
    *map(_record, SYSTEM_FUNCTIONS.values()),
    *(bound_function(signature, _misplaced_call, volatility=Volatility.VOLATILE) for signature in _EFFECTS),
    value_function("pg_typeof(x)", _type_of),
    set_function("_pg_expandarray(a)", _expand_array),
    set_function("pg_partition_ancestors(regclass)", _partition_ancestors),
)
