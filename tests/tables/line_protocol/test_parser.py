"""The vectorized line protocol parser against a naive one that reads character by character."""

import math
import re
import tracemalloc

import pytest
from hypothesis import given, seed, settings
from hypothesis import strategies as st

from iotdb_cluster.auth.table_privileges import ObjectName
from iotdb_cluster.dialects.write_outcomes import exceeds_limit
from iotdb_cluster.tables.catalog import Category, LineSource
from iotdb_cluster.tables.line_protocol.collisions import reject_collisions
from iotdb_cluster.tables.line_protocol.escapes import with_legacy_escapes
from iotdb_cluster.tables.line_protocol.fitting import fit, table_rows
from iotdb_cluster.tables.line_protocol.lines import Rejections
from iotdb_cluster.tables.line_protocol.parser import LineTimeRules, parse
from iotdb_cluster.tables.line_protocol.targets import NEW_TABLE, LineTarget

NOW = 77
NANOSECONDS = LineTimeRules(1, "ns", NOW)


class ReferenceParser:
    """A reference parser that reads one record character by character, and raises ValueError if it is invalid."""

    def __init__(self, text: str, position: int) -> None:
        self.text, self.position = text, position

    def take(self, characters: str) -> bool:
        taken = self.text[self.position] in characters
        self.position += taken
        return taken

    def expect(self, character: str) -> None:
        if not self.take(character):
            raise ValueError(character)

    def token(self, stops: str, escaped: str = "", may_be_empty: bool = False) -> str:
        token = ""
        while (character := self.text[self.position]) not in stops:
            self.position += 1
            if character == "\\" and escaped:
                following = self.text[self.position]
                if following == "\n" and "\n" in stops:
                    raise ValueError("a backslash ends the line")
                character = following if following in escaped else character + following
                self.position += 1
            token += character
        if not token and not may_be_empty:
            raise ValueError("empty")
        return token

    def spaces(self) -> None:
        while self.take(" "):
            pass

    def name(self, stops: str, in_pairs: bool, prefix: str = "") -> str:
        """Read a name. `in_pairs`: a backslash can escape a backslash, as in a field's key."""
        start = self.position
        if in_pairs:
            legacy = self.token(stops, "\\, =", may_be_empty=bool(prefix))
            if legacy.endswith("\\"):
                return prefix + legacy
        else:
            while self.text[self.position] not in stops or self.text[self.position - 1] == "\\":
                self.position += 1
        raw = prefix + self.text[start : self.position]
        if not raw or "\n" in raw:
            raise ValueError(raw)
        return re.sub(r"\\(?=[, =])", "", raw)

    def record(self) -> tuple:
        start = self.position
        try:
            return self.record_with(in_pairs=False)
        except ValueError, IndexError:
            self.position = start
            return self.record_with(in_pairs=True)

    def record_with(self, in_pairs: bool) -> tuple:
        measurement, pairs = self.name(", \n", in_pairs), []
        while self.take(","):
            key = self.name(", =\n", in_pairs)
            self.expect("=")
            pairs.append((key, "tag", self.name(", =\n", in_pairs, "=" * self.take("="))))
        self.expect(" ")
        self.spaces()
        while True:
            key = self.name(", =\n", in_pairs=True)
            self.expect("=")
            if self.take('"'):
                pairs.append((key, "str", self.token('"', '\\"', may_be_empty=True)))
                self.expect('"')
            else:
                pairs.append((key, "raw", self.token('", \r\n')))
            if not self.take(","):
                break
        time = ""
        if self.take(" "):
            self.spaces()
            time = self.token(" \r\n", may_be_empty=True)
            self.spaces()
        self.take("\r")
        self.expect("\n")
        return measurement, pairs, time


def integer(text: str) -> int:
    if not re.fullmatch(r"-?[0-9]+", text) or not -(2**63) <= int(text) < 2**63:
        raise ValueError(text)
    return int(text)


def typed(kind: str, text: str) -> tuple[str, str]:
    if kind != "raw":
        return kind, text
    if text in ("t", "T", "true", "True", "TRUE", "f", "F", "false", "False", "FALSE"):
        return "bool", str(text[0] in "tT")
    if re.fullmatch("[0-9]+u", text) and 2**63 <= int(text[:-1]) < 2**64:
        return "unsigned", text[:-1]
    if text.endswith("i") or (text.endswith("u") and not text.startswith("-")):
        return "int", str(integer(text[:-1]))
    if text.startswith("+") or set(text) - set("0123456789.eE+-") or not math.isfinite(float(text)):
        raise ValueError(text)
    return "float", str(float(text))


def naive(body: bytes) -> tuple[dict, list[int]]:
    text, position, records, rejected = body.decode(errors="surrogateescape") + "\n", 0, {}, []
    while position < len(text):
        start, number, reader = position, text.count("\n", 0, position) + 1, ReferenceParser(text, position)
        position = text.index("\n", position) + 1
        line = text[start : position - 1].lstrip(" \t")
        if line in ("", "\r") or line.startswith("#"):
            continue
        reader.position = position - 1 - len(line)
        try:
            measurement, pairs, time = reader.record()
            position = reader.position
            text[start:position].encode()
            tags = [key for key, kind, _ in pairs if kind == "tag"]
            if len(set(tags)) < len(tags) or (time and integer(time) == -(2**63)):
                raise ValueError("a repeated tag, or a time out of range")
            values = {(key, kind == "tag"): typed(kind, value) for key, kind, value in pairs}
            records[number] = (measurement, values, integer(time) if time else NOW)
        except ValueError, IndexError:
            rejected.append(number)
    return records, rejected


def numbers_of(rejections: Rejections) -> list[int]:
    return sorted(number for _, numbers in rejections.groups() for number in numbers.tolist())


def vectorized(body: bytes, chunk_bytes: int) -> tuple[dict, list[int]]:
    rejections, records = Rejections(), {}
    for lines in parse(body, NANOSECONDS, rejections, chunk_bytes=chunk_bytes):
        for number, time in zip(lines.numbers.tolist(), lines.times.tolist(), strict=True):
            records[number] = (lines.measurement, {}, time)
        for index, (row, column) in enumerate(zip(lines.rows, lines.columns, strict=True)):
            key, cell = lines.keys[column], lines.values[index : index + 1]
            if key.type.name == "STRING":
                kind, value = "tag" if key.category is Category.TAG else "str", lines.strings(cell)[0].decode()
            else:
                value = {"DOUBLE": cell.view(float), "INT64": cell, "BOOLEAN": cell != 0}[key.type.name].item()
                kind = type(value).__name__
            name = key.name.removesuffix("__uint64")
            records[lines.numbers[row]][1][name, kind == "tag"] = (kind if name == key.name else "unsigned", str(value))
    return records, numbers_of(rejections)


NAMES = st.sampled_from(
    [*"abcdefgA", "°C", "%", r"x\ y", r"x\,y", r"x\=", r"c:\dir", "q\\\\", 'q"', "cpu!", r"\\s", r"c\\ d"]
)
ODD_VALUES = "t F true FALSE tRue 1. .5 -0 1e3 1E-2 1e 1e999 nan -inf +1 +1i 0x1Fi 0x1p3 1_0 i -i -1u 007i 1.5i 1,5 - ."
VALUES = st.one_of(
    st.floats().map(repr),
    st.integers(-(2**63) - 1, 2**63).map("{}i".format),
    st.integers(0, 2**64).map("{}u".format),
    st.sampled_from(ODD_VALUES.split()),
    st.lists(st.sampled_from([*"ab ,=é\n", '\\"', "\\\\", "\\n", "m a=1"]), max_size=4).map("".join).map('"{}"'.format),
)
LINES = st.builds(
    lambda name, tags, fields, end: ",".join([name, *map("=".join, tags)]) + f" {','.join(map('='.join, fields))}{end}",
    NAMES,
    st.lists(st.tuples(NAMES, NAMES), max_size=2),
    st.lists(st.tuples(NAMES, VALUES), min_size=1, max_size=3),
    st.sampled_from(["", " 5", " -5", " 1700000000123456789", "  6 ", " 7\r", "\r", " ", " 1.5", " 1 2"]),
)
NOISE = st.lists(st.tuples(st.integers(0, 999), st.sampled_from([*b' ,="\\\n\r\t#\xff1'])), max_size=3)


@pytest.mark.slow
@seed(30)
@settings(max_examples=400, deadline=None, database=None)
@given(st.lists(LINES | st.text(' ,="a1\\#', max_size=8), max_size=8), NOISE, st.sampled_from([1, 40, 10_000]))
def test_line_protocol_parser_agrees_with_reference_parser(
    lines: list[str], noise: list[tuple[int, int]], chunk_bytes: int
) -> None:
    body = bytearray("\n".join(lines).encode())
    for position, byte in noise:
        body.insert(position % (len(body) + 1), byte)
    assert vectorized(bytes(body), chunk_bytes) == naive(bytes(body))


@pytest.mark.parametrize("end", [" 5", ""])
@pytest.mark.parametrize(
    "odd",
    [
        *("m,d=x a=1,b=t", "n,d=x a=1,b=t", "m,e=x a=1,b=t", "m,d=x b=t,a=1", "m,d=x a=1,A=2", "m,d=x a=1,bb=t"),
        *("m,d= a=1,b=t", ",d=x a=1,b=t", "m,d=x a=,b=t", "#,d=x a=1,b=t", r"m,d=x\ a=1,b=t", "m,d=x,a=1 b=t"),
        *("m,d=x a=1,b=x", "m,d=x a=1i,b=f", "m,d=x a=1,b=t "),
    ],
)
def test_parser_handles_one_irregular_line_among_uniform_lines(odd: str, end: str) -> None:
    for position in (0, 119):
        lines = [f"m,d=d{row} a={row},b=t{end}" for row in range(120)]
        lines[position] = odd + end
        body = "\n".join(lines).encode()
        assert vectorized(body, 10_000) == naive(body)


def test_parser_rejects_only_invalid_lines_of_large_body() -> None:
    lines = [f"m,d=d{row} a={row}.5,b={row}i {row}" for row in range(500)]
    lines[17], lines[333], lines[499] = "m a=1..5 1", "m b=9223372036854775808i 1", "m a=1 x"
    body = "\n".join(lines).encode()
    assert vectorized(body, 10_000) == naive(body)
    assert naive(body)[1] == [18, 334, 500]


@pytest.mark.parametrize(
    ("unit_ns", "text", "expected"),
    [(1, "1999999", 1), (1, "-1", -1), (1_000, "2500", 2), (10**9, "3", 3_000), (10**9, "1700000000123456789", None)],
)
def test_timestamps_are_scaled_to_the_precision(unit_ns: int, text: str, expected: int | None) -> None:
    parsed = parse(f"m a=1 {text}".encode(), LineTimeRules(unit_ns, "ms", NOW), Rejections())
    assert [time for lines in parsed for time in lines.times.tolist()] == ([] if expected is None else [expected])


def test_exact_mode_rejects_timestamp_that_needs_truncation() -> None:
    rejections = Rejections()
    parse(b"m a=1 1000000\nm a=1 2000001\nm a=1", LineTimeRules(1, "ms", NOW, exact=True), rejections)
    assert numbers_of(rejections) == [2]


@pytest.mark.parametrize(
    ("second", "collides"),
    [
        ("m,t=x a=2 1000001", True),
        ("m,t=x a=2,b=1 1000001", True),
        ("m,t=x a=2 1000000", False),
        ("m,t=X a=2 1000001", False),
        ("m,t=x b=2 1000001", False),
        ("m,t=x A=2 2000001", False),
    ],
)
def test_distinct_points_do_not_overwrite_each_other(second: str, collides: bool) -> None:
    rejections, body = Rejections(), f"m,t=x a=1 1000000\n{second}"
    reject_collisions(parse(body.encode(), LineTimeRules(1, "ms", NOW), rejections), rejections)
    assert set(numbers_of(rejections)) == ({2} if collides else set())


def test_first_accepted_line_determines_field_type() -> None:
    body = b'm,time=1 a="x" 1\nm a=1.5,B=t 2\nm c=1,a="x" 3\nm,t=x a=2i,c="y" 5'
    rejections, target = (
        Rejections(),
        LineTarget(ObjectName("db", "m"), LineSource("db", "autogen", "m"), NEW_TABLE, "ns"),
    )
    (lines,) = parse(body, NANOSECONDS, rejections)
    ((_, rows),) = table_rows(lines, target.scope, fit(lines, target, rejections).columns)
    assert numbers_of(rejections) == [1, 3]
    assert rows.times.tolist() == [2, 5]
    columns = {name: column.tolist() for name, column in zip(rows.shape.measurements, rows.columns, strict=True)}
    assert columns == {"a": [1.5, 2.0], "b": [True, None], "c": [None, b"y"], "t": [None, b"x"]}


@pytest.mark.parametrize(
    ("written", "stored", "legacy"),
    [
        (r"\\srv\share", r"\\srv\share", r"\srv\share"),
        (r"C:\\ Label", r"C:\ Label", r"C:\ Label"),
        (r"a\\\ b", r"a\\ b", r"a\ b"),
        ("=b", "=b", "=b"),
        (r"\\\\srv\\", "\\\\srv\\", "\\\\srv\\"),  # the only one that InfluxDB 1.6.7 rejects
    ],
)
def test_tag_values_are_unescaped_as_in_influxdb(written: str, stored: str, legacy: str) -> None:
    (lines,) = parse(f"m,p={written} v=1".encode(), NANOSECONDS, Rejections())
    for parsed, expected in (lines, stored), (with_legacy_escapes(lines)[0], legacy):
        assert parsed.strings(parsed.values[parsed.is_tag()]).tolist() == [expected.encode()]


@pytest.mark.parametrize("form", ["m {} 2", "m,{} v=1 2", 'm {},s="\nm v=9 9\n" 2'])
@pytest.mark.parametrize("count", [4_999, 400_000])
def test_a_line_with_too_many_keys_is_rejected_in_bounded_memory(form: str, count: int) -> None:
    wide = form.format(",".join(map("f{}=1".format, range(count))))
    body, rejections = f"m v=1 1\n{wide}\nm v=3 3".encode(), Rejections()
    tracemalloc.start()
    try:
        parsed = parse(body, NANOSECONDS, rejections)
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert [time for lines in parsed for time in lines.times.tolist()] == [1, 3]
    assert [(exceeds_limit(error), numbers.tolist()) for error, numbers in rejections.groups()] == [(True, [2])]
    assert peak < 4 * 2**20
