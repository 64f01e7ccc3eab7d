"""The tree of timeseries against a dict of paths."""

from __future__ import annotations

from collections import Counter
from collections.abc import Mapping

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from hypothesis.stateful import Bundle, RuleBasedStateMachine, invariant, rule
from msgspec import to_builtins

from iotdb_cluster.common.errors import CallerError, CorruptData, Status
from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.compat.schema_digests import digest_input
from iotdb_cluster.dialects import V0_12
from iotdb_cluster.schema import (
    AliasMatching,
    Glob,
    PathPattern,
    SchemaSelection,
    SchemaTree,
    Series,
    SeriesChange,
    SeriesFilter,
    SeriesSpec,
    check_spec,
    split_path,
)
from iotdb_cluster.schema.globs import glob_at_level, prefix_globs

DATABASE = "root.a.sg"
NAMES = ["a", "a-b", "ab", "b", '"a.b"']
PATHS = st.lists(st.sampled_from(NAMES), min_size=1, max_size=4).map(lambda nodes: ".".join((DATABASE, *nodes)))
PATTERNS = st.builds(
    lambda nodes, below, stars: PathPattern(("root", *nodes), below, stars),
    st.one_of(
        st.lists(st.sampled_from(["a", "sg", "*", "s*"]), max_size=2),
        st.lists(st.sampled_from([*NAMES, "*", "a*"]), max_size=4).map(lambda nodes: ["a", "sg", *nodes]),
        st.lists(st.sampled_from([*NAMES, "*", "a*"]), max_size=4).map(lambda nodes: ["*", "*", *nodes]),
    ),
    st.booleans(),
    st.booleans(),
)
PREFIXES = PATTERNS.map(str)
KINDS = st.sampled_from(list(DataType))


class TreeMachine(RuleBasedStateMachine):
    """Applies random changes to a schema tree and to a dict of series, and compares every kind of lookup."""

    paths = Bundle("paths")

    def __init__(self) -> None:
        super().__init__()
        self.tree = SchemaTree(DATABASE)
        self.model: dict[str, SeriesSpec] = {}

    @rule(target=paths, path=PATHS, kind=KINDS, tag=st.sampled_from(["", "x", "y"]))
    def create(self, path: str, kind: DataType, tag: str) -> str:
        spec = SeriesSpec(path, kind, V0_12.default_encoding(kind), tags={tag: path[-1]} if tag else {})
        if path in self.model:
            with pytest.raises(CallerError) as caught:
                self.tree.create_series(spec)
            assert (caught.value.code, caught.value.message) == (
                Status.PATH_ALREADY_EXIST,
                f"Path [{path}] already exist",
            )
        else:
            assert self.tree.create_series(spec).type is kind
            self.model[path] = spec
        return path

    @rule(path=PATHS, kind=KINDS)
    def ensure(self, path: str, kind: DataType) -> None:
        (result,) = self.tree.ensure_series([SeriesSpec.default(path, kind)])
        expected = self.model.setdefault(path, SeriesSpec.default(path, kind))
        assert isinstance(result, Series)
        assert result.type is expected.type

    @rule(path=paths)
    def delete_one(self, path: str) -> None:
        expected = [path] if path in self.model else []
        assert self.tree.delete(PathPattern.exact(path)) == len(expected)
        self.model.pop(path, None)

    @rule(pattern=PATTERNS)
    def delete(self, pattern: PathPattern) -> None:
        expected = sorted(path for path in self.model if pattern.matches(split_path(path)))
        assert self.tree.delete(pattern) == len(expected)
        for path in expected:
            del self.model[path]

    @rule(compact=st.booleans())
    def reload(self, compact: bool) -> None:
        data = self.tree.dump() if compact else digest_input(self.tree)
        self.tree = SchemaTree.load(data)
        assert (self.tree.dump() if compact else digest_input(self.tree)) == data

    @rule(pattern=PATTERNS, contains=st.booleans(), limit=st.integers(0, 6) | st.none())
    def match(self, pattern: PathPattern, contains: bool, limit: int | None) -> None:
        expected = sorted(path for path in self.model if pattern.matches(split_path(path)))
        assert [series.path for series in self.tree.match(pattern)] == expected
        assert [series.path for series in self.tree.match(pattern, limit=limit)] == expected[:limit]
        values = {path: self.model[path].tags.get("x", "") for path in expected}
        tagged = self.tree.select(Glob.parse("root.**"), SeriesFilter(("x", "b"), contains))
        assert [series.path for series in tagged if series.path in values] == [
            path for path, value in values.items() if value == "b" or (contains and "b" in value)
        ]

    def selection(self, glob: str) -> SchemaSelection:
        return self.tree.selection(Glob.parse(glob), SeriesFilter(aliases=AliasMatching.NONE))

    @rule(text=PREFIXES, level=st.integers(0, 7))
    def counts(self, text: str, level: int) -> None:
        pattern = PathPattern.parse(text, prefix_stars=False)
        matching = [split_path(path) for path in self.model if pattern.matches(split_path(path))]
        selections = list(map(self.selection, prefix_globs(pattern)))
        assert sum(selection.count() for selection in selections) == len(matching)
        counts = Counter(".".join(nodes[: level + 1]) for nodes in matching if len(nodes) > level)
        assert sum((Counter(selection.count_by_level(level)) for selection in selections), Counter[str]()) == counts

    @rule(text=PREFIXES, level=st.integers(3, 7))
    def levels_below_the_database(self, text: str, level: int) -> None:
        pattern = PathPattern.parse(text)
        every = {split_path(path)[: level + 1] for path in self.model}
        glob = glob_at_level(pattern, level)
        listed = [] if glob is None else [path for path, _ in self.selection(glob).nodes()]
        assert listed == sorted(".".join(nodes) for nodes in every if len(nodes) > level and pattern.matches(nodes))

    @rule(text=PREFIXES, limit=st.sampled_from([None, 2]))
    def devices(self, text: str, limit: int | None) -> None:
        pattern = PathPattern.parse(text)
        devices = {split_path(path)[:-1] for path in self.model}
        expected = sorted(".".join(device) for device in devices if pattern.matches(device))
        listed = [path for glob in prefix_globs(pattern) for path, _, _ in self.selection(glob).devices(limit)]
        assert sorted(listed)[:limit] == expected[:limit]

    @rule(path=PATHS)
    def lookup(self, path: str) -> None:
        result = self.tree.get(path)
        assert (result is not None) == (path in self.model)
        *device, name = split_path(path)
        assert self.tree.resolve(".".join(device), [name, "nothing"]) == [result, None]
        assert self.tree.has_devices_below(path) == any(
            split_path(other)[:-2][: len(device) + 1] == (*device, name) for other in self.model
        )

    @invariant()
    def size(self) -> None:
        assert len(self.tree) == len(self.model)
        assert [series.path for series in self.tree.iterate(PathPattern(("root",)))] == sorted(self.model)

    @invariant()
    def dumps_are_canonical(self) -> None:
        fresh = SchemaTree(DATABASE)
        for _, spec in sorted(self.model.items()):
            fresh.create_series(spec)
        assert fresh.dump() == self.tree.dump()


TestSchemaTreeMatchesModel = pytest.mark.slow(TreeMachine.TestCase)
TestSchemaTreeMatchesModel.settings = settings(max_examples=60, stateful_step_count=25, deadline=None)


# --- declarations -----------------------------------------------------------------------------------------------------


def spec_of(path: str, **declared: object) -> SeriesSpec:
    return SeriesSpec(path, DataType.FLOAT, Encoding.RLE, **declared)  # type: ignore[arg-type]


@pytest.mark.parametrize("kind", list(DataType))
@pytest.mark.parametrize("encoding", list(Encoding))
def test_each_data_type_accepts_only_its_supported_encodings(kind: DataType, encoding: Encoding) -> None:
    legal = {
        DataType.BOOLEAN: "PLAIN RLE",
        DataType.INT32: "PLAIN RLE TS_2DIFF GORILLA",
        DataType.INT64: "PLAIN RLE TS_2DIFF GORILLA",
        DataType.FLOAT: "PLAIN RLE TS_2DIFF GORILLA GORILLA_V1",
        DataType.DOUBLE: "PLAIN RLE TS_2DIFF GORILLA GORILLA_V1",
        DataType.TEXT: "PLAIN",
    }[kind].split()
    spec = SeriesSpec("root.a.b", kind, encoding)
    if encoding.name in legal:
        check_spec(spec)
        return
    with pytest.raises(CallerError) as caught:
        check_spec(spec)
    assert caught.value.message == f"encoding {encoding.name} does not support {kind.name}"
    assert caught.value.code is Status.METADATA_ERROR


@pytest.mark.parametrize(
    ("declared", "code", "message"),
    [
        ({"properties": {"max_point_number": "x"}}, 318, "MAX_POINT_NUMBER should be"),
        ({"properties": {"loss": "sdt"}}, 318, "SDT compression deviation is required. Failed to create timeseries"),
        ({"properties": {"loss": "sdt", "compdev": "-1"}}, 318, "SDT compression deviation cannot be negative."),
        ({"properties": {"loss": "sdt", "compdev": "q"}}, 318, "SDT compression deviation formatting error."),
        ({"properties": {"loss": "SDT", "compdev": "1", "compmintime": "9", "compmaxtime": "8"}}, 318, "SDT"),
        ({"tags": {"k": "v" * 700}}, 303, "the tags and attributes of TimeSeries [root.a.sg.d.s] take 701 bytes"),
    ],
)
def test_series_with_invalid_properties_or_oversized_tags_is_rejected(
    declared: Mapping[str, object], code: int, message: str
) -> None:
    tree = SchemaTree(DATABASE)
    with pytest.raises(CallerError) as caught:
        tree.create_series(spec_of(f"{DATABASE}.d.s", **declared))
    assert caught.value.code == code
    assert caught.value.message.startswith(message)
    assert len(tree) == 0


def test_read_rounding_depends_on_the_encoding_and_max_point_number() -> None:
    tree = SchemaTree(DATABASE)
    assert tree.create_series(spec_of(f"{DATABASE}.a")).decimals() == 2
    assert tree.create_series(spec_of(f"{DATABASE}.b", properties={"max_point_number": "5"})).decimals() == 5
    assert tree.create_series(SeriesSpec.default(f"{DATABASE}.c", DataType.DOUBLE)).decimals() is None
    assert tree.create_series(SeriesSpec.default(f"{DATABASE}.d", DataType.INT32)).decimals() is None


@pytest.mark.parametrize("path", ["root.a.sg", "root.a", "root.b.c.d", "root.a.sg.time", "root.a.sg.a;b"])
def test_schema_tree_rejects_invalid_paths_and_paths_outside_its_database(path: str) -> None:
    tree = SchemaTree(DATABASE)
    (result,) = tree.ensure_series([SeriesSpec.default(path, DataType.INT32)])
    assert isinstance(result, CallerError)
    assert result.code is Status.PATH_ILLEGAL


# --- aliases ----------------------------------------------------------------------------------------------------------


@pytest.fixture
def turbine() -> SchemaTree:
    tree = SchemaTree("root.turbine")
    tree.create_series(
        spec_of(
            "root.turbine.d1.s1",
            alias="temperature",
            tags={"tag1": "v1", "tag2": "v2"},
            attributes={"attr1": "v1", "attr2": "v2"},
        )
    )
    tree.create_series(spec_of("root.turbine.d1.s2", alias="status", tags={"tag1": "v1", "tag3": "v3"}))
    tree.create_series(spec_of("root.turbine.d2.s1", alias="temperature", tags={"tag1": "v2", "unit": "c"}))
    return tree


def test_series_can_be_looked_up_by_alias(turbine: SchemaTree) -> None:
    result = turbine.get("root.turbine.d1.temperature")
    assert result is not None
    assert (result.path, result.by_alias, result.alias) == ("root.turbine.d1.s1", True, "temperature")
    by_pattern = turbine.match(PathPattern.parse("root.turbine.*.temperature"))
    assert [(series.path, series.by_alias) for series in by_pattern] == [
        ("root.turbine.d1.s1", True),
        ("root.turbine.d2.s1", True),
    ]
    assert len(turbine.paths_matched_by_alias(PathPattern.parse("root.turbine.*.temperature"))) == 2
    assert [series.by_alias for series in turbine.match(PathPattern.parse("root.turbine"))] == [False] * 3
    (ensured,) = turbine.ensure_series([SeriesSpec.default("root.turbine.d1.status", DataType.TEXT)])
    assert isinstance(ensured, Series)
    assert (ensured.path, ensured.type) == ("root.turbine.d1.s2", DataType.FLOAT)


@pytest.mark.parametrize(
    ("path", "alias", "code", "message"),
    [
        ("root.turbine.d1.s3", "status", 299, "Alias [status] for Path [root.turbine.d1.s3] already exist"),
        ("root.turbine.d1.s3", "s1", 299, "Alias [s1] for Path [root.turbine.d1.s3] already exist"),
        ("root.turbine.d1.s3", "s3", 299, "Alias [s3] for Path [root.turbine.d1.s3] already exist"),
        ("root.turbine.d1.status", None, 300, "Path [root.turbine.d1.status] already exist"),
    ],
)
def test_alias_that_conflicts_with_a_name_or_alias_is_rejected(
    turbine: SchemaTree, path: str, alias: str | None, code: int, message: str
) -> None:
    before = turbine.dump()
    with pytest.raises(CallerError) as caught:
        turbine.create_series(spec_of(path, alias=alias))
    assert (caught.value.code, caught.value.message) == (code, message)
    assert turbine.dump() == before


def test_deleting_a_series_frees_its_alias(turbine: SchemaTree) -> None:
    turbine.delete(PathPattern.parse("root.turbine.d1.temperature"))
    assert turbine.get("root.turbine.d1.temperature") is None
    turbine.create_series(spec_of("root.turbine.d1.temperature"))
    assert not turbine.match(PathPattern.parse("root.turbine.d1.temperature"))[0].by_alias


# --- ALTER ------------------------------------------------------------------------------------------------------------


def test_alter_timeseries_matches_a_recorded_iotdb_session(turbine: SchemaTree) -> None:
    path = "root.turbine.d1.s1"
    for change in (
        SeriesChange.rename("tag1", "tagNew1"),
        SeriesChange.set({"tagNew1": "newV1", "attr1": "newV1"}),
        SeriesChange.drop("tag2", "attr2", "nothere"),
        SeriesChange.add_tags({"tag3": "v3", "tag4": "v4"}),
        SeriesChange.add_attributes({"attr3": "v3"}),
        SeriesChange.upsert("heat", {"tag3": "v3new", "tag5": "v5"}, {"attr3": "v3new"}),
    ):
        turbine.alter(path, convert_json(to_builtins(change), SeriesChange))
    result = turbine.get("root.turbine.d1.heat")
    assert result is not None
    assert result.tags == {"tagNew1": "newV1", "tag3": "v3new", "tag4": "v4", "tag5": "v5"}
    assert result.attributes == {"attr1": "newV1", "attr3": "v3new"}
    assert turbine.get("root.turbine.d1.temperature") is None
    assert [series.path for series in turbine.select(Glob.parse("root.**"), SeriesFilter(("tag1", "v1")))] == [
        "root.turbine.d1.s2"
    ]
    assert turbine.has_tag("tagNew1")
    assert not turbine.has_tag("tag2")
    assert SchemaTree.load(turbine.dump()).get("root.turbine.d1.heat") == result


MESSAGE_PREFIX = "TimeSeries [root.turbine.d1.s1]"


@pytest.mark.parametrize(
    ("change", "code", "message"),
    [
        (SeriesChange.rename("x", "y"), 303, f"{MESSAGE_PREFIX} does not have tag/attribute [x]."),
        (SeriesChange.rename("tag1", "attr1"), 303, f"{MESSAGE_PREFIX} already has a tag/attribute named [attr1]."),
        (SeriesChange.set({"tag1": "1", "x": "y"}), 303, f"{MESSAGE_PREFIX} does not have tag/attribute [x]."),
        (SeriesChange.add_tags({"tag1": "y"}), 303, f"{MESSAGE_PREFIX} already has the tag [tag1]."),
        (SeriesChange.add_tags({"attr1": "y"}), 303, f"{MESSAGE_PREFIX} already has the attribute [attr1]."),
        (SeriesChange.add_attributes({"attr1": "y"}), 303, f"{MESSAGE_PREFIX} already has the attribute [attr1]."),
        (SeriesChange.upsert(alias="status", tags={"z": "1"}), 303, "The alias already exists."),
        (SeriesChange.upsert(alias="s2"), 303, "The alias already exists."),
        (SeriesChange.upsert(tags={"z": "1"}, attributes={"z": "1"}), 411, "Tag and attribute shouldn't have the same"),
        (SeriesChange.add_tags({"z": "v" * 800}), 303, f"the tags and attributes of {MESSAGE_PREFIX} take"),
    ],
)
def test_rejected_alter_timeseries_changes_nothing(
    turbine: SchemaTree, change: SeriesChange, code: int, message: str
) -> None:
    before = turbine.dump()
    with pytest.raises(CallerError) as caught:
        turbine.alter("root.turbine.d1.s1", change)
    assert caught.value.code == code
    assert caught.value.message.startswith(message)
    assert turbine.dump() == before


def test_altering_a_missing_series_or_tag_fails() -> None:
    tree = SchemaTree(DATABASE)
    with pytest.raises(CallerError) as caught:
        tree.alter(f"{DATABASE}.d.s", SeriesChange.drop("x"))
    assert (caught.value.code, caught.value.message) == (304, f"Path [{DATABASE}.d.s] does not exist")
    tree.create_series(spec_of(f"{DATABASE}.d.s"))
    with pytest.raises(CallerError) as caught:
        tree.alter(f"{DATABASE}.d.s", SeriesChange.rename("x", "y"))
    assert caught.value.message == f"TimeSeries [{DATABASE}.d.s] does not have any tag/attribute."


# --- checkpoints ------------------------------------------------------------------------------------------------------


@given(st.data())
@settings(max_examples=60)
def test_corrupt_schema_checkpoint_is_rejected(data: st.DataObject) -> None:
    compact = data.draw(st.booleans())
    tree = SchemaTree(DATABASE)
    for name in "abc":
        tree.create_series(spec_of(f"{DATABASE}.d.{name}", alias=f"alias_{name}"))
    saved = bytearray(tree.dump() if compact else digest_input(tree))
    offset = data.draw(st.integers(0, len(saved) - 1))
    saved[offset] ^= data.draw(st.integers(1, 255))
    with pytest.raises(CorruptData):
        SchemaTree.load(bytes(saved))
    with pytest.raises(CorruptData):
        SchemaTree.load((tree.dump() if compact else digest_input(tree))[:offset])


def test_series_and_specs_survive_a_json_round_trip() -> None:
    spec = spec_of(f"{DATABASE}.d.s", alias="x", tags={"t": "1"}, attributes={"a": "2"}, properties={"p": "3"})
    assert SeriesSpec.from_json(spec.to_json()) == spec
    plain = SeriesSpec.default(f"{DATABASE}.d.s2", DataType.TEXT)
    assert SeriesSpec.from_json(plain.to_json()).to_json() == plain.to_json()
    tree = SchemaTree(DATABASE)
    for declaration in (spec, plain):
        series = tree.create_series(declaration)
        assert Series.from_json(series.to_json()) == series


@pytest.mark.parametrize(
    "value",
    [None, [], ["p", 9, 0, 1], ["p", 0, 0, 1, None, {}], [1, 0, 0, 1], ["p", 0, 0, 1, 5, {}, {}, {}],
     ["p", 0, 0, 1, None, {"a": 1}, {}, {}], ["p", 0, 0, 1, None, [], {}, {}]],
)  # fmt: skip
def test_malformed_series_spec_json_is_rejected(value: object) -> None:
    with pytest.raises(CorruptData):
        SeriesSpec.from_json(value)


@pytest.mark.parametrize("changed", [{"action": "x"}, {"keys": ["a"]}, {"keys": [1, 2]}, {"alias": 3}, {"tags": []}])
def test_malformed_series_change_json_is_rejected(changed: dict[str, object]) -> None:
    with pytest.raises(CorruptData):
        convert_json({**to_builtins(SeriesChange.rename("a", "b")), **changed}, SeriesChange)
    with pytest.raises(CorruptData):
        convert_json({}, SeriesChange)
