"""Type inference and value parsing from strings, and Java-compatible formatting of values."""

from __future__ import annotations

import math
import struct
from decimal import Decimal
from fractions import Fraction

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from iotdb_cluster.common.columns import Column
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.value_types import DataType
from iotdb_cluster.schema.inference import InferenceRules, convert, infer_type
from iotdb_cluster.schema.javatext import java_hash, java_map_json, java_map_order, java_strings, java_text

BOOLEAN, INT32, INT64, FLOAT, DOUBLE, TEXT = DataType


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("true", BOOLEAN),
        ("FALSE", BOOLEAN),
        ("1", FLOAT),
        ("-7", FLOAT),
        ("33554432", FLOAT),
        ("33554433", DOUBLE),
        ("-99999999999", FLOAT),
        ("1.5", FLOAT),
        ("1.5e3", FLOAT),
        ("1.", FLOAT),
        ("NaN", DOUBLE),
        ("nan", TEXT),
        ("null", TEXT),
        ("'1'", TEXT),
        ("", TEXT),
        ("1_0", TEXT),
        ("١", TEXT),
    ],
)
def test_data_type_is_inferred_from_a_string_value(text: str, kind: DataType) -> None:
    assert infer_type(text) is kind


@pytest.mark.parametrize("text", ["1e5", "1d", "1f", "Infinity", " 1", "9223372036854775808", "+NaN"])
def test_type_inference_rejects_unsupported_number_formats(text: str) -> None:
    with pytest.raises(CallerError) as caught:
        infer_type(text)
    assert caught.value.code is Status.INTERNAL_SERVER_ERROR
    assert caught.value.message == f'For input string: "{text}"'


def test_type_inference_follows_configured_rules() -> None:
    rules = InferenceRules(integer=INT32, long=INT64, floating=DOUBLE)
    assert [infer_type(text, rules) for text in ("1", "99999999999", "1.5", "NaN")] == [INT32, INT64, DOUBLE, DOUBLE]


@pytest.mark.parametrize(
    ("text", "kind", "value"),
    [
        ("TRUE", BOOLEAN, True),
        ("0", BOOLEAN, False),
        ("+5", INT32, 5),
        ("-2147483648", INT32, -(1 << 31)),
        ("0" * 40 + "7", INT64, 7),
        ("9223372036854775807", INT64, (1 << 63) - 1),
        (" 1.5f ", DOUBLE, 1.5),
        ("1d", FLOAT, 1.0),
        (".5", DOUBLE, 0.5),
        ("0x1.8p1", DOUBLE, 3.0),
        ("-Infinity", FLOAT, -math.inf),
        ("1e400", DOUBLE, math.inf),
        ("1e39", FLOAT, math.inf),
        ("3.4028235E38", FLOAT, 3.4028234663852886e38),
        ("1.00000005960464477539062500001", FLOAT, 1.0000001192092896),
        ("1.000000059604644775390625", FLOAT, 1.0),
        ("99", TEXT, b"99"),
        ("'a''", TEXT, b"a'"),
        ('"汉"', TEXT, "汉".encode()),
        ("'a\"", TEXT, b"'a\""),
        ("'", TEXT, b"'"),
        ("''", TEXT, b""),
    ],
)
def test_valid_strings_convert_to_typed_values(text: str, kind: DataType, value: object) -> None:
    assert convert(text, kind) == value


@pytest.mark.parametrize(
    ("text", "kind", "message"),
    [
        ("12", BOOLEAN, "The BOOLEAN should be true/TRUE, false/FALSE or 0/1"),
        ("'true'", BOOLEAN, "The BOOLEAN should be true/TRUE, false/FALSE or 0/1"),
        ("2147483648", INT32, 'For input string: "2147483648"'),
        ("1.5", INT32, 'For input string: "1.5"'),
        ("1_0", INT64, 'For input string: "1_0"'),
        ("9223372036854775808", INT64, 'For input string: "9223372036854775808"'),
        ("1" * 30, INT64, f'For input string: "{"1" * 30}"'),
        ("'abc'", FLOAT, "For input string: \"'abc'\""),
        ("true", FLOAT, 'For input string: "true"'),
        ("", DOUBLE, "empty String"),
    ],
)
def test_invalid_strings_fail_conversion_with_iotdb_messages(text: str, kind: DataType, message: str) -> None:
    with pytest.raises(CallerError) as caught:
        convert(text, kind)
    assert (caught.value.code, caught.value.message) == (Status.STORAGE_ENGINE_ERROR, message)


def nearest_float32(value: Fraction) -> float:
    """Return the float32 nearest to an exact value, with ties to even."""
    near = np.float32(float(value))
    candidates = [near, np.nextafter(near, np.float32(-np.inf)), np.nextafter(near, np.float32(np.inf))]

    def key(item: np.float32) -> tuple[Fraction, int]:
        (bits,) = struct.unpack(">I", struct.pack(">f", item))
        return abs(Fraction(float(item)) - value), bits & 1

    return float(min(candidates, key=key))


@given(st.floats(width=32, min_value=2**-140, max_value=2.0**100), st.integers(-2, 2), st.booleans())
def test_decimal_strings_parse_to_the_nearest_float32(value: float, digit: int, middle: bool) -> None:
    exact = Fraction(value)
    if middle:
        above = Fraction(float(np.nextafter(np.float32(value), np.float32(np.inf))))
        exact = (exact + above) / 2
    # A value very close to a tie, for which rounding twice gives the wrong result.
    places = 220
    text = decimal_text(exact + Fraction(digit, 10**200), places)
    assert convert(text, FLOAT) == nearest_float32(Fraction(text))


def decimal_text(value: Fraction, places: int) -> str:
    scaled = value.numerator * 10**places // value.denominator
    whole, rest = divmod(scaled, 10**places)
    return f"{whole}.{rest:0{places}d}"


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (25.96, "25.96"),
        (1.0, "1.0"),
        (1e7, "1.0E7"),
        (9999999.0, "9999999.0"),
        (1e10, "1.0E10"),
        (1e-3, "0.001"),
        (1e-5, "1.0E-5"),
        (-0.0, "-0.0"),
        (123456789.125, "1.23456789125E8"),
        (5e-324, "4.9E-324"),
        (1.7976931348623157e308, "1.7976931348623157E308"),
        (math.nan, "NaN"),
        (math.inf, "Infinity"),
        (-math.inf, "-Infinity"),
    ],
)
def test_doubles_are_formatted_like_java(value: float, text: str) -> None:
    assert java_text(value, DOUBLE) == text


@given(st.floats(1e-3, 1e7, exclude_max=True), st.booleans())
def test_mid_range_doubles_use_the_shortest_digits_without_an_exponent(value: float, negative: bool) -> None:
    value = -value if negative else value
    digits = format(Decimal(repr(value)), "f")
    assert java_text(value, DOUBLE) == (digits if "." in digits else f"{digits}.0")


def test_floats_booleans_integers_and_text_are_formatted_like_java() -> None:
    assert java_text(np.float32(0.1), FLOAT) == "0.1"
    assert java_text(1.4e-45, FLOAT) == "1.4E-45"
    assert java_text(16777216.0, FLOAT) == "1.6777216E7"
    assert java_strings(Column.of(BOOLEAN, [True, None, False])) == ["true", None, "false"]
    assert java_strings(Column.of(INT64, [-(1 << 63)])) == ["-9223372036854775808"]
    assert java_strings(Column.of(TEXT, ["汉", b"\xff"])) == ["汉", "\ufffd"]


@given(st.floats(allow_nan=False, allow_infinity=False), st.sampled_from([FLOAT, DOUBLE]))
def test_formatted_floats_parse_back_to_the_same_value(value: float, kind: DataType) -> None:
    with np.errstate(over="ignore"):
        held = float(np.float32(value)) if kind is FLOAT else value
    if not math.isfinite(held):
        return
    text = java_text(held, kind)
    assert convert(text, kind) == held
    assert math.copysign(1, float(text)) == math.copysign(1, held)
    assert "E" in text or (text.split(".")[0].lstrip("-").isdigit() and text.split(".")[1].isdigit())


def test_map_keys_are_ordered_like_a_java_hash_map() -> None:
    assert java_hash("hello") == 99162322
    assert java_map_json({}) is None
    assert java_map_json({"attr1": "v1", "attr2": 'v"2'}) == '{"attr2":"v\\"2","attr1":"v1"}'
    assert java_map_order(["tag3", "tag4", "tag5", "tagNew1"]) == ["tagNew1", "tag4", "tag5", "tag3"]
    # Keys in one bucket keep their insertion order.
    created = ["status", "temperature", "hardware", "i32", "i64", "dbl"]
    assert java_map_order(created) == ["i64", "temperature", "i32", "status", "hardware", "dbl"]
