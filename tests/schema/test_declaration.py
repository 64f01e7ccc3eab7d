"""Types and encodings of 1.0+ clients are stored in a form that older releases can read, and reported as declared."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import ClientType, Compressor, DataType, Encoding
from iotdb_cluster.schema import PathPattern, SchemaTree, Series, SeriesSpec, build_series_spec, check_spec

WHOLE = "PLAIN RLE TS_2DIFF GORILLA ZIGZAG CHIMP SPRINTZ RLBE"
FLOATING = "PLAIN RLE TS_2DIFF GORILLA_V1 GORILLA CHIMP SPRINTZ RLBE"
# Recorded from IoTDB 2.0.1 for every pair of type and encoding.
LEGAL = {
    "BOOLEAN": "PLAIN RLE",
    "INT32": WHOLE,
    "INT64": WHOLE,
    "TIMESTAMP": WHOLE,
    "DATE": WHOLE,
    "FLOAT": FLOATING,
    "DOUBLE": FLOATING,
    "TEXT": "PLAIN DICTIONARY",
    "STRING": "PLAIN DICTIONARY",
    "BLOB": "PLAIN",
}


@pytest.mark.parametrize("kind", list(ClientType))
@pytest.mark.parametrize("name", ["DICTIONARY", *(code.name for code in Encoding if code != 1)])
def test_each_data_type_accepts_the_same_encodings_as_iotdb_2(kind: ClientType, name: str) -> None:
    if name not in LEGAL[kind.name].split():
        with pytest.raises(CallerError, match=f"encoding .* does not support {kind.name}") as caught:
            build_series_spec("root.a.s", kind, Encoding[name], Compressor.LZ4)
        assert caught.value.code is Status.METADATA_ERROR
        return
    spec = build_series_spec("root.a.s", kind, Encoding[name], Compressor.LZ4)
    check_spec(spec)  # as a replica of an earlier release checks it
    assert spec.encoding <= Encoding.GORILLA
    assert (spec.declared_type, spec.declared_encoding, spec.declared_compressor) == (kind.name, name, "LZ4")
    assert spec.type in DataType


def test_declared_type_and_encoding_survive_the_log_and_a_checkpoint() -> None:
    tree = SchemaTree("root.a")
    properties = {"MAX_POINT_NUMBER": "3"}
    spec = build_series_spec(
        "root.a.d.s",
        ClientType.DATE,
        Encoding.RLBE,
        Compressor.LZMA2,
        "day",
        {"k": "v"},
        None,
        properties,
        aligned=True,
    )
    tree.create_series(SeriesSpec.from_json(spec.to_json()))
    (loaded,) = SchemaTree.load(tree.dump()).match(PathPattern.parse("root.a"))
    again = Series.from_json(loaded.to_json())
    assert (again.type, again.encoding, again.compressor) == (DataType.INT32, Encoding.RLE, Compressor.LZ4)
    assert (again.declared_type, again.declared_encoding, again.declared_compressor) == ("DATE", "RLBE", "LZMA2")
    assert again.aligned
    assert {key for key, _ in again.hidden} == set(again.properties) - {"max_point_number"}


def test_0_12_compatible_declaration_needs_no_hidden_properties() -> None:
    spec = build_series_spec("root.a.s", ClientType.DOUBLE, Encoding.GORILLA, Compressor.SNAPPY)
    assert spec == SeriesSpec.default("root.a.s", DataType.DOUBLE)
    assert not spec.aligned


def test_clients_cannot_set_hidden_series_properties() -> None:
    with pytest.raises(CallerError) as caught:
        build_series_spec("root.a.s", ClientType.INT32, Encoding.RLE, Compressor.LZ4, properties={"$ALIGNED": "true"})
    assert caught.value.code is Status.ILLEGAL_PARAMETER
