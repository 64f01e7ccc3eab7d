"""The encoders against psycopg's decoders, and the decoders against arbitrary input."""

import os
import random
import struct
from collections import Counter
from datetime import UTC, date, datetime, timedelta, tzinfo
from decimal import Decimal
from fractions import Fraction
from zoneinfo import ZoneInfo

import numpy as np
import pyarrow as pa
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from psycopg.adapt import Transformer
from psycopg.pq import Format

from iotdb_cluster.common.postgres.queries import PostgresColumn
from iotdb_cluster.common.postgres.quoting import LexicalError
from iotdb_cluster.common.postgres.types import TYPES_BY_NAME
from iotdb_cluster.server.postgres import commands, messages
from iotdb_cluster.server.postgres.errors import PostgresError, state_of
from iotdb_cluster.server.postgres.formats.rows import ARRAY_ROWS_MIN, data_rows
from iotdb_cluster.server.postgres.formats.text import text_values
from iotdb_cluster.server.postgres.parameters import bind_parameters
from iotdb_cluster.server.postgres.parser import parse_commands
from tests.server.postgres.fuzzing import MESSAGES, STATEMENTS, mutate_bytes, mutate_words, split_messages

_STRINGS = st.text('aü ,"\\{', max_size=2)
_TIMES = st.datetimes(datetime(2, 1, 1), datetime(9998, 1, 1))
VALUES = {
    "bool": (pa.bool_(), st.booleans()),
    "int8": (pa.int64(), st.integers(-(1 << 63), (1 << 63) - 1)),
    "float8": (pa.float64(), st.floats(allow_nan=False)),
    "text": (pa.large_string(), _STRINGS),
    "varchar": (pa.dictionary(pa.int32(), pa.string()), _STRINGS),
    "bytea": (pa.large_binary(), st.binary(max_size=2)),
    "numeric": (pa.large_string(), st.decimals(allow_nan=False).map(lambda value: format(value, "f"))),
    "date": (pa.date32(), st.dates()),
    "time": (pa.time64("us"), st.times()),
    "timestamp": (pa.timestamp("us"), _TIMES),
    "timestamptz": (pa.timestamp("us", "UTC"), _TIMES.map(lambda value: value.replace(tzinfo=UTC))),
    "_text": (pa.large_list(pa.large_string()), st.lists(st.none() | _STRINGS, max_size=3)),
    "_date": (pa.large_list(pa.date32()), st.lists(st.none() | st.dates(), max_size=3)),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", VALUES)
@settings(max_examples=25, deadline=None)
@given(data=st.data())
def test_psycopg_decodes_both_formats_of_sliced_columns(name: str, data: st.DataObject) -> None:
    (arrow_type, strategy), kind = VALUES[name], TYPES_BY_NAME[name]
    values = data.draw(st.lists(strategy, min_size=3, max_size=6) | st.lists(st.none() | strategy, min_size=3))
    batch = pa.record_batch([pa.array(values, arrow_type)], ["v"])[1:-1]
    expected = [Decimal(value) if value and name == "numeric" else value for value in values[1:-1]]
    for wire_format in Format:
        encoded = data_rows([PostgresColumn("v", kind)], [bool(wire_format)], ZoneInfo("America/St_Johns"), batch)
        loader, decoded = Transformer().get_loader(kind.oid, wire_format), []
        for _, body in split_messages(bytes(encoded)):
            count, size = struct.unpack_from("!hi", body)
            assert (count, len(body)) == (1, 6 + max(size, 0))
            decoded.append(None if size < 0 else loader.load(body[6:]))
        assert decoded == expected
        repeated = pa.concat_batches([batch] * ARRAY_ROWS_MIN)
        many = data_rows([PostgresColumn("v", kind)], [bool(wire_format)], ZoneInfo("America/St_Johns"), repeated)
        assert bytes(many) == bytes(encoded) * ARRAY_ROWS_MIN


@pytest.mark.parametrize(("dtype", "fixed_below"), [(np.float32, 6), (np.float64, 15)])
def test_floats_switch_notation_at_the_exponents_of_postgres(dtype: type, fixed_below: int) -> None:
    values = np.array([f"{digits}e{power}" for digits in (1, -2.5, 1.23456789) for power in range(-20, 21)], dtype)
    values = np.concatenate([values, np.nextafter(values, dtype(0))])
    expected = []
    for value in values:
        text = np.format_float_scientific(value, trim="-")
        digits = 6
        while 2 * abs(Fraction(text) - Fraction(float(value))) >= abs(float(np.spacing(value))):
            text, digits = f"{float(value):.{digits}e}", digits + 1  # PostgreSQL avoids the midpoint of two floats
        is_fixed = -4 <= int(text.partition("e")[2]) < fixed_below
        expected.append(np.format_float_positional(value, trim="-") if is_fixed else text)
    assert text_values(pa.array(values), UTC).to_pylist() == expected


def test_timestamps_show_the_offset_of_each_instant() -> None:
    zone = ZoneInfo("Australia/Lord_Howe")
    instants = [datetime(2050, 1, 1, tzinfo=UTC) + step * timedelta(minutes=30) for step in range(365 * 48)]
    expected = [str(instant.astimezone(zone)).removesuffix(":00") for instant in instants]
    assert text_values(pa.array(instants), zone).to_pylist() == expected


def test_years_outside_the_range_of_python_are_formatted() -> None:
    days = [(date.min - date(1970, 1, 1)).days - 1, (date.max - date(1970, 1, 1)).days + 1]
    instants = pa.array([day * 86_400_000_000 for day in days], pa.timestamp("us", "UTC"))
    expected = ["0001-12-31 00:53:28+00:53:28 BC", "10000-01-01 01:00:00+01"]
    assert text_values(instants, ZoneInfo("Europe/Berlin")).to_pylist() == expected


@pytest.mark.parametrize("zone", [None, UTC, ZoneInfo("Pacific/Kiritimati"), ZoneInfo("America/St_Johns")])
@pytest.mark.parametrize("fractions", [(0,), (500_000, 10, 1), (0, 120_000)])
def test_timestamps_have_no_trailing_zeros(zone: tzinfo | None, fractions: tuple[int, ...]) -> None:
    days = (
        datetime(2, 1, 1),
        datetime(987, 6, 5, 4, 3, 20),
        datetime(1969, 12, 31, 23, 59, 50),
        datetime(9999, 12, 29),
    )
    instants = [day.replace(microsecond=fraction, tzinfo=zone and UTC) for day in days for fraction in fractions]
    expected = []
    for instant in instants:
        text = (instant.astimezone(zone) if zone else instant).isoformat(" ", "microseconds")
        expected.append(text[:26].rstrip("0").rstrip(".") + text[26:].removesuffix(":00"))
    assert text_values(pa.array(instants), zone or UTC).to_pylist() == expected


def test_a_query_is_the_same_command_whether_or_not_the_port_reads_its_tokens() -> None:
    rng = random.Random(1)
    starts = ("select ", " \n\vSELECT\t", "With ", "selected ", "select\xa0", "ſelect ")
    pieces = [
        *"'\"$;\\-/* \n1eü\xa0",
        "';'",
        '";"',
        "''",
        "$1",
        "$a$",
        "E'\\''",
        "U&",
        "x",
        "PG_Sleep(1)",
        "pg_cursors",
    ]
    pieces += ["insert into", "/*+ NO_PUSHDOWN */"]

    def outcome(text: str) -> object:
        try:
            return parse_commands(text)
        except (LexicalError, PostgresError) as error:
            return type(error)

    queries = 0
    for _ in range(5_000):
        text = rng.choice(starts) + "".join(rng.choices(pieces, k=rng.randrange(6)))
        parsed = outcome(f"    {text}")
        assert parsed == outcome(f"/**/{text}"), text  # a comment makes the port use its lexer
        queries += isinstance(parsed, list) and isinstance(parsed[0], commands.RunQuery)
    assert queries > 1_000


def test_mutated_input_is_decoded_or_gets_a_client_error() -> None:
    rng, types = random.Random(int(os.environ.get("FUZZ_SEED", 1))), list(TYPES_BY_NAME.values())
    bodies = [item for data in MESSAGES for item in split_messages(data)]

    def body(kind: str) -> bytes:
        return mutate_bytes(rng.choice([data for other, data in bodies if other == kind]), rng)

    def bind() -> None:
        message = messages.read_bind(body("B"))
        bind_parameters(message, rng.choices(types, k=len(message.values)))

    decoders = [
        bind,
        lambda: parse_commands(mutate_words(rng.choice(STATEMENTS), rng)),
        lambda: parse_commands(messages.read_parse(body("P")).text),
        lambda: messages.read_target(body("D")),
        lambda: messages.read_execute(body("E")),
        lambda: messages.read_startup_options(mutate_bytes(b"user\0root\0\0", rng)),
    ]
    outcomes = Counter[str]()
    for decode in decoders * 5 * int(os.environ.get("FUZZ_MESSAGES", 300)):
        try:
            decode()
            outcomes["accepted"] += 1
        except (LexicalError, PostgresError) as error:
            outcomes[state_of(error)] += 1
    assert {"accepted", "08P01", "22021", "22P03", "42601"} <= outcomes.keys()
