"""Builds and validates the specifications of new series from client calls and SQL."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from dataclasses import replace
from enum import IntEnum
from functools import cache
from typing import Any

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.rpc.clients.replies import EXECUTED
from iotdb_cluster.rpc.handler import Completion, SeriesRequest
from iotdb_cluster.schema import SeriesSpec, build_series_spec, check_spec, check_tags
from iotdb_cluster.sql.ast.statements import CreateTimeseries
from iotdb_cluster.sql.request_names import (
    NameQuoting,
    guess_quoting,
    parse_measurements,
    parse_path,
    parse_series_path,
)


def parse_request(request: SeriesRequest, dialect: Dialect) -> SeriesRequest:
    """Return the request with its full path and its alias in internal form."""
    quoting = NameQuoting.OPTIONAL if dialect.backquoted_names else guess_quoting(request.path)
    path, alias = request.path, request.alias
    with suppress(CallerError):  # the later path check reports the error, for this series only
        path = parse_series_path(path, dialect) if request.measurement is None else parse_path(path)
    if request.measurement is not None:
        path = ".".join((path, *parse_measurements([request.measurement], quoting)))
    if alias and alias.startswith("`") and dialect.backquoted_names:
        (alias,) = parse_measurements([alias], quoting)
    return replace(request, path=path, alias=alias, measurement=None)


def series_spec(request: SeriesRequest, dialect: Dialect) -> SeriesSpec:
    """Build the specification of a series from a createTimeseries request.

    Raises 400 for a code that the client's release lacks, and 303 if the type does not support the encoding.
    """
    spec = build_series_spec(
        request.path,
        _parse_code(ClientType, "data type", request.type, request.path, dialect),
        _parse_code(Encoding, "encoding", request.encoding, request.path, dialect),
        _parse_code(Compressor, "compressor", request.compressor, request.path, dialect),
        request.alias or None,
        request.tags,
        request.attributes,
        request.props,
        aligned=request.aligned,
    )
    check_spec(spec)
    return spec


@cache
def _supported_codes(codes: type[IntEnum], dialect: Dialect) -> dict[int, Any]:
    return {code.value: code for code in codes if code <= dialect.highest_codes[codes]}


def _parse_code[Code: IntEnum](codes: type[Code], label: str, number: int, path: str, dialect: Dialect) -> Code:
    supported: dict[int, Code] = _supported_codes(codes, dialect)
    if number in supported:
        return supported[number]
    valid_values = ", ".join(f"{code.value} {code.name}" for code in supported.values())
    text = f"{path}: unknown {label} {number}; valid values are {valid_values}"
    raise CallerError(Status.EXECUTE_STATEMENT_ERROR, text)


def statement_spec(statement: CreateTimeseries) -> SeriesSpec:
    """Build the specification of a series from CREATE TIMESERIES, with defaults for omitted properties.

    Raises 411 for a key that is both a tag and an attribute.
    """
    check_tags(dict(statement.tags), dict(statement.attributes))
    encoding = statement.encoding
    spec = build_series_spec(
        statement.path,
        ClientType(statement.data_type),
        DEFAULT_DIALECT.default_encoding(statement.data_type) if encoding is None else encoding,
        Compressor.SNAPPY if statement.compressor is None else statement.compressor,
        statement.alias,
        dict(statement.tags),
        dict(statement.attributes),
        dict(statement.properties),
        aligned=statement.aligned,
    )
    check_spec(spec)
    return spec


def lossless_notice(properties: Iterable[Iterable[tuple[str, str]]]) -> Completion | None:
    """Return a notice for the client if the properties of a new series ask for lossy compression."""
    if any(key.lower() == "loss" for pairs in properties for key, _ in pairs):
        warning = WarningText("Lossy compression (LOSS) is not supported and has no effect: every point is stored.")
        return Completion(EXECUTED, warnings=(warning,))
    return None
