"""Converts the series that clients declare to their stored form.

Logs and checkpoints use the types, encodings and compressors of 0.12, so that every node can read every series. A newer
one is stored as its closest 0.12 equivalent. Its real name, like the flag of an aligned device, is stored in a hidden
property that clients can neither set nor see.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, Compressor, Encoding
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.schema.series import (
    HIDDEN_ALIGNED,
    HIDDEN_COMPRESSOR,
    HIDDEN_ENCODING,
    HIDDEN_PREFIX,
    HIDDEN_TEMPLATE,
    HIDDEN_TYPE,
    SeriesSpec,
    is_legal_encoding,
)
from iotdb_cluster.schema.series_declaration import SeriesDeclaration, declaration_of

_INTEGER_ENCODINGS = frozenset({Encoding.ZIGZAG, Encoding.CHIMP, Encoding.SPRINTZ, Encoding.RLBE})
_FLOAT_ENCODINGS = _INTEGER_ENCODINGS - {Encoding.ZIGZAG}
_MODERN_ENCODINGS: dict[ClientType, frozenset[Encoding]] = {
    ClientType.INT32: _INTEGER_ENCODINGS,
    ClientType.INT64: _INTEGER_ENCODINGS,
    ClientType.TIMESTAMP: _INTEGER_ENCODINGS,
    ClientType.DATE: _INTEGER_ENCODINGS,
    ClientType.FLOAT: _FLOAT_ENCODINGS,
    ClientType.DOUBLE: _FLOAT_ENCODINGS,
    ClientType.TEXT: frozenset({Encoding.DICTIONARY}),
    ClientType.STRING: frozenset({Encoding.DICTIONARY}),
}

# The types that 1.0+ clients may write to a series, besides its own.
_ACCEPTED_TYPES: dict[ClientType, frozenset[ClientType]] = {
    ClientType.INT64: frozenset({ClientType.INT32, ClientType.TIMESTAMP}),
    ClientType.FLOAT: frozenset({ClientType.INT32}),
    ClientType.DOUBLE: frozenset({ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.TIMESTAMP}),
    ClientType.TEXT: frozenset({ClientType.STRING}),
    ClientType.TIMESTAMP: frozenset({ClientType.INT32, ClientType.INT64}),
    ClientType.BLOB: frozenset({ClientType.TEXT, ClientType.STRING}),
    ClientType.STRING: frozenset({ClientType.TEXT}),
}


def accepts_type(series: ClientType, written: ClientType, dialect: Dialect) -> bool:
    """Return whether clients of a dialect may write values of type `written` to a series of type `series`."""
    if not dialect.extended_types:
        return series.stored_type is written.stored_type
    return series is written or written in _ACCEPTED_TYPES.get(series, ())


def build_series_spec(
    path: str,
    kind: ClientType,
    encoding: Encoding,
    compressor: Compressor,
    alias: str | None = None,
    tags: Mapping[str, str] | None = None,
    attributes: Mapping[str, str] | None = None,
    properties: Mapping[str, str] | None = None,
    *,
    aligned: bool = False,
) -> SeriesSpec:
    """Build the stored spec of a series from a client's declaration.

    Raises CallerError: 303 if the type does not support the encoding, and 318 for a reserved property key.
    """
    stored_properties = {key.lower(): value for key, value in (properties or {}).items()}
    hidden = next((key for key in stored_properties if key.startswith(HIDDEN_PREFIX)), None)
    if hidden is not None:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, f"{path}: {hidden} is not a valid property name; names must begin with a letter"
        )
    if kind.stored_type.name != kind.name:
        stored_properties[HIDDEN_TYPE] = kind.name
    if encoding in _MODERN_ENCODINGS.get(kind, ()):
        stored_properties[HIDDEN_ENCODING] = "DICTIONARY" if encoding is Encoding.DICTIONARY else encoding.name
        encoding = DEFAULT_DIALECT.default_encoding(kind)
    elif not is_legal_encoding(kind.stored_type, encoding):
        raise CallerError(Status.METADATA_ERROR, f"encoding {encoding.name} does not support {kind.name}")
    if compressor > Compressor.LZ4:
        stored_properties[HIDDEN_COMPRESSOR] = compressor.name
        compressor = Compressor.LZ4
    if aligned:
        stored_properties[HIDDEN_ALIGNED] = "true"
    return SeriesSpec(
        path, kind.stored_type, encoding, compressor, alias, dict(tags or {}), dict(attributes or {}), stored_properties
    )


def with_alignment(spec: SeriesSpec, aligned: bool) -> SeriesSpec:
    others = {key: value for key, value in spec.properties.items() if key != HIDDEN_ALIGNED}
    return replace(spec, properties={**others, HIDDEN_ALIGNED: "true"} if aligned else others)


def template_series(template: str, aligned: bool, columns: Iterable[Sequence[str]], device: str) -> list[SeriesSpec]:
    """Return the series that a template gives a device. Each column is (name, type, encoding, compressor)."""
    specs = []
    for name, kind, encoding, compressor in columns:
        codes = ClientType[kind], Encoding[encoding], Compressor[compressor]
        spec = build_series_spec(f"{device}.{name}", *codes, aligned=aligned)
        specs.append(replace(spec, properties={**spec.properties, HIDDEN_TEMPLATE: template}))
    return specs


def template_declarations(
    template: str, aligned: bool, columns: Sequence[Sequence[str]]
) -> dict[str, SeriesDeclaration]:
    """Return the declarations of a template's series by measurement. They are the same for every device."""
    specs = template_series(template, aligned, columns, "root.template")
    return {column[0]: declaration_of(spec) for column, spec in zip(columns, specs, strict=True)}
