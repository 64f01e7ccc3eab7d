"""Encodings, hashes, bit operations and `format`, compared with Python's standard library."""

import base64
import hashlib
import hmac
import struct
import zlib
from functools import partial
from zoneinfo import ZoneInfo

import mmh3
import pytest

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.table_sql.functions.callbacks import DIGESTS
from tests.support.memory_tables import MemoryTables

BLOBS = [b"", b"a", b"\xff\xfe\x00\xfb", bytes(range(200, 256))]
OF_BYTES = {
    "to_hex(v)": bytes.hex,
    "to_base64(v)": lambda data: base64.b64encode(data).decode(),
    "to_base64url(v)": lambda data: base64.urlsafe_b64encode(data).decode().rstrip("="),
    "to_base32(v)": lambda data: base64.b32encode(data).decode(),
    **{f"from_{name}(to_{name}(v))": bytes for name in ("hex", "base64", "base64url", "base32")},
    **{f"{name}(v)": lambda data, name=name: hashlib.new(name, data).digest() for name in DIGESTS},
    **{f"hmac_{name}(v, 'ké')": partial(hmac.digest, "ké".encode(), digest=name) for name in DIGESTS},
    "crc32(v)": zlib.crc32,
    "murmur3(v)": mmh3.mmh3_x64_128_digest,
    "reverse(v)": lambda data: bytes(reversed(data)),
    "lpad(v, 5, X'00')": lambda data: data[:5].rjust(5, b"\0"),
}


def results(kind, values, expression):
    """Evaluate an expression for each value of `v`, and check that null gives null."""
    db = MemoryTables().create("t", f"v {kind}", enumerate([*values, None]))
    *cells, last = (cell for (cell,) in db.query(f"SELECT {expression} FROM t ORDER BY time")[1])
    assert last is None
    return cells


@pytest.mark.parametrize("call", OF_BYTES)
def test_functions_of_bytes(call):
    assert results("BLOB", BLOBS, call) == list(map(OF_BYTES[call], BLOBS))


@pytest.mark.parametrize("call", OF_BYTES)
def test_functions_of_a_column_with_only_nulls(call):
    assert results("BLOB", [None], call) == [None]


@pytest.mark.parametrize(
    ("name", "digests"),
    [
        ("xxhash64", ["ef46db3751d8e999", "26c7827d889f6da3"]),
        ("spooky_hash_v2_32", ["6bf50919", "d382e6ca"]),
        ("spooky_hash_v2_64", ["232706fc6bf50919", "3768826ad382e6ca"]),
        ("murmur3", ["0" * 32, "029bbd41b3a7d8cb191dae486a901e5b"]),
    ],
)
def test_hashes_equal_published_values(name, digests):
    assert results("STRING", ["", "hello"], f"to_hex({name}(v))") == digests


@pytest.mark.parametrize(
    ("name", "layout"),
    [
        ("big_endian_32", ">i"),
        ("big_endian_64", ">q"),
        ("little_endian_32", "<i"),
        ("little_endian_64", "<q"),
        ("ieee754_32", ">f"),
        ("ieee754_64", ">d"),
    ],
)
def test_numbers_are_encoded_and_decoded(name, layout):
    numbers = [0, 12_345, -2, -(2**31)]
    encoded = [struct.pack(layout, number) for number in numbers]
    assert results("INT32", numbers, f"to_{name}(v)") == encoded
    assert results("BLOB", encoded, f"from_{name}(v)") == numbers


@pytest.mark.parametrize("bits", [32, 64])
@pytest.mark.parametrize("shift", [0, 3, 31, 64, 200])
def test_shifts_work_on_twos_complement(bits, shift):
    half = 1 << (bits - 1)
    numbers = [5, -5, half - 1, -half]
    for name, shifted in {
        "left_shift": [number << shift for number in numbers],
        "right_shift": [number % (2 * half) >> shift for number in numbers],
        "right_shift_arithmetic": [number >> shift for number in numbers],
    }.items():
        wrapped = [(number + half) % (2 * half) - half for number in shifted]
        assert results(f"INT{bits}", numbers, f"bitwise_{name}(v, {shift})") == wrapped, name


# fmt: off
FORMATS = {
    "'%.2f %.0f %,.1f %e', 1.005, 2.5, -1234567.89, 12345.678": "1.01 3 -1,234,567.9 1.234568e+04",
    "'%05d|%-4d|%+d|%x|%X', -42, 7, 7, -1, 255": "-0042|7   |+7|ffffffff|FF",
    "'%2$s %1$.2S %<5s %s%%', 'abc', 99.9": "99.9 AB   abc abc%",
    "'%d %b %s %f', null, null, true, sqrt(-1)": "null false true NaN",
    "'%1$tA, %1$tB %1$te, %1$tF %1$tT.%1$tL%1$tz', 2024-01-01T07:08:09.010":
        "Monday, January 1, 2024-01-01 07:08:09.010+0530",
}
ERRORS = {
    "format('%d', 1.5)": "cannot apply", "format('%s %s', 1)": "no argument", "format('%', 1)": "cannot apply",
    "from_hex('abc')": "cannot decode", "from_base64('a')": "cannot decode", "from_base32('A')": "cannot decode",
    "from_big_endian_32(X'00')": "exactly 4", "bit_count(13, 2)": "fits", "bitwise_left_shift(1, -1)": "negative",
}
# fmt: on


@pytest.mark.parametrize("arguments", FORMATS)
def test_format_follows_java(arguments):
    assert MemoryTables().query(f"SELECT format({arguments})", zone=ZoneInfo("Asia/Kolkata"))[1] == [
        (FORMATS[arguments],)
    ]


@pytest.mark.parametrize("call", ERRORS)
def test_invalid_arguments_are_explained(call):
    with pytest.raises(CallerError, match=ERRORS[call]):
        MemoryTables().query(f"SELECT {call}")
