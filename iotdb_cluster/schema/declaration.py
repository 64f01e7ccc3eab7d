"""Converts the series that clients declare to their stored form.

Logs and checkpoints use the types, encodings and compressors of 0.12, so that every node can read every series. A newer
one is stored as its closest 0.12 equivalent. Its real name, like the flag of an aligned device, is stored in a hidden
property that clients can neither set nor see.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace

from iotdb_cluster.common.columns import ClientType, Compressor, Encoding
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.dialects import DEFAULT_DIALECT, Dialect
from iotdb_cluster.schema.facts import Facts, facts_of
from iotdb_cluster.schema.series import (
    HIDDEN,
    HIDDEN_ALIGNED,
    HIDDEN_COMPRESSOR,
    HIDDEN_ENCODING,
    HIDDEN_TEMPLATE,
    HIDDEN_TYPE,
    SeriesSpec,
    is_legal,
)

_WHOLE = frozenset({Encoding.ZIGZAG, Encoding.CHIMP, Encoding.SPRINTZ, Encoding.RLBE})
_FLOATING = _WHOLE - {Encoding.ZIGZAG}
_LATER: dict[ClientType, frozenset[Encoding]] = {
    ClientType.INT32: _WHOLE,
    ClientType.INT64: _WHOLE,
    ClientType.TIMESTAMP: _WHOLE,
    ClientType.DATE: _WHOLE,
    ClientType.FLOAT: _FLOATING,
    ClientType.DOUBLE: _FLOATING,
    ClientType.TEXT: frozenset({Encoding.DICTIONARY}),
    ClientType.STRING: frozenset({Encoding.DICTIONARY}),
}

# The types that 1.0+ clients may write to a series, besides its own.
_TAKES: dict[ClientType, frozenset[ClientType]] = {
    ClientType.INT64: frozenset({ClientType.INT32, ClientType.TIMESTAMP}),
    ClientType.FLOAT: frozenset({ClientType.INT32}),
    ClientType.DOUBLE: frozenset({ClientType.INT32, ClientType.INT64, ClientType.FLOAT, ClientType.TIMESTAMP}),
    ClientType.TEXT: frozenset({ClientType.STRING}),
    ClientType.TIMESTAMP: frozenset({ClientType.INT32, ClientType.INT64}),
    ClientType.BLOB: frozenset({ClientType.TEXT, ClientType.STRING}),
    ClientType.STRING: frozenset({ClientType.TEXT}),
}


def takes(series: ClientType, written: ClientType, dialect: Dialect) -> bool:
    """Return whether clients of a dialect may write values of type `written` to a series of type `series`."""
    if not dialect.extended_types:
        return series.kept is written.kept
    return series is written or written in _TAKES.get(series, ())


def declared(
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
    kept = {key.lower(): value for key, value in (properties or {}).items()}
    hidden = next((key for key in kept if key.startswith(HIDDEN)), None)
    if hidden is not None:
        raise CallerError(
            Status.ILLEGAL_PARAMETER, f"{path}: {hidden} is not a valid property name; names must begin with a letter"
        )
    if kind.kept.name != kind.name:
        kept[HIDDEN_TYPE] = kind.name
    if encoding in _LATER.get(kind, ()):
        kept[HIDDEN_ENCODING] = "DICTIONARY" if encoding is Encoding.DICTIONARY else encoding.name
        encoding = DEFAULT_DIALECT.default_encoding(kind)
    elif not is_legal(kind.kept, encoding):
        raise CallerError(Status.METADATA_ERROR, f"encoding {encoding.name} does not support {kind.name}")
    if compressor > Compressor.LZ4:
        kept[HIDDEN_COMPRESSOR] = compressor.name
        compressor = Compressor.LZ4
    if aligned:
        kept[HIDDEN_ALIGNED] = "true"
    return SeriesSpec(path, kind.kept, encoding, compressor, alias, dict(tags or {}), dict(attributes or {}), kept)


def template_series(template: str, aligned: bool, columns: Iterable[Sequence[str]], device: str) -> list[SeriesSpec]:
    """Return the series that a template gives a device. Each column is (name, type, encoding, compressor)."""
    found = []
    for name, kind, encoding, compressor in columns:
        codes = ClientType[kind], Encoding[encoding], Compressor[compressor]
        spec = declared(f"{device}.{name}", *codes, aligned=aligned)
        found.append(replace(spec, properties={**spec.properties, HIDDEN_TEMPLATE: template}))
    return found


def template_facts(template: str, aligned: bool, columns: Sequence[Sequence[str]]) -> dict[str, Facts]:
    """Return the declarations of a template's series by measurement. They are the same for every device."""
    specs = template_series(template, aligned, columns, "root.template")
    return {column[0]: facts_of(spec) for column, spec in zip(columns, specs, strict=True)}
