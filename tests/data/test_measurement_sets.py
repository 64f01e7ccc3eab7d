"""Creating and looking up series by measurement set, and the schema format of checkpoints."""

from __future__ import annotations

import pytest

from iotdb_cluster.common.packing import convert_json
from iotdb_cluster.common.value_types import DataType, Encoding
from iotdb_cluster.data.checkpoints import load_newest
from iotdb_cluster.data.entries import CreateSeriesEntry, DeleteIntent, EnsureSets, IntentKind, encode
from iotdb_cluster.data.group import DataGroup
from iotdb_cluster.data.outcomes import Retiring
from iotdb_cluster.data.schema_outcomes import SetLookup, SetSchema
from iotdb_cluster.schema import PathPattern, SeriesSpec, declaration_of
from tests.data.test_group import DATABASE_ID, SLOT, Log

INT64 = declaration_of(SeriesSpec.default("", DataType.INT64))
DEVICES = ["root.sg.a", "root.sg.b", "root.sg.c"]
BODY = EnsureSets.of("root.sg", [({"s": INT64, "t": INT64}, DEVICES)])


def test_ensure_sets_entry_has_a_stable_encoding() -> None:
    assert encode(Log().header(), BODY)[61:] == (
        b'{"measurements":[["s",2,2,1,[]],["t",2,2,1,[]]],'
        b'"sets":[[[0,1],["root.sg.a","root.sg.b","root.sg.c"]]],"storage_group":"root.sg"}'
    )


def test_existing_series_are_kept_and_a_repeated_entry_reports_what_exists() -> None:
    log = Log()
    log.value(CreateSeriesEntry("root.sg", (SeriesSpec("root.sg.b.x", DataType.TEXT, Encoding.PLAIN, alias="s"),)))
    payload = encode(log.header(), BODY)
    before = [SetSchema(), SetSchema((("s", 5),), (("s", "x"),), False)]
    assert convert_json(log.put(payload).value, SetLookup) == SetLookup(0, before, [[0, 1, 0]], created=True)
    after = [SetSchema((("s", 2), ("t", 2)), (), False), SetSchema((("s", 5), ("t", 2)), (("s", "x"),), False)]
    assert convert_json(log.put(payload).value, SetLookup) == SetLookup(0, after, [[0, 1, 0]])
    assert log.group.series_count() == 6
    assert log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], ["root.sg.a.t", "root.sg.a.u"])]).series_paths == [
        "root.sg.a.t"
    ]


@pytest.mark.parametrize(
    ("name", "device"),
    [("time", "root.sg.d"), ("a.b", "root.sg.d"), ("s", "root.other.d"), ("s", "root.sg.d*"), ("s", "root.sg..d")],
)
def test_entry_with_an_invalid_path_creates_no_series(name: str, device: str) -> None:
    log = Log()
    error = log.error(EnsureSets.of("root.sg", [({"s": INT64}, DEVICES), ({name: INT64}, [device])]))
    assert (error.code, log.group.series_count()) == (400, 0)


def test_series_that_are_being_deleted_are_neither_reported_nor_created() -> None:
    log = Log()
    log.value(BODY)
    log.value(DeleteIntent(IntentKind.TIMESERIES, (PathPattern.parse("root.sg.*.t"),)))
    assert isinstance(log.error(EnsureSets.of("root.sg", [({"t": INT64}, ["root.sg.new"])])), Retiring)
    with pytest.raises(Retiring):
        log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["t"], DEVICES)])
    assert log.group.look_up_sets(DATABASE_ID, SLOT, 1, [(["s"], DEVICES)]).epoch == 1


def test_a_checkpoint_has_the_compact_format_and_keeps_the_digest() -> None:
    log = Log()
    log.value(BODY)
    digest = log.group.digest()
    log.group.checkpoint_now()
    checkpoint = load_newest(log.files, log.group.directory)
    assert checkpoint is not None
    assert checkpoint[1][0][:5] == b"TREE\x02"
    assert log.group.digest() == DataGroup.open(1, log.files, log.group.directory).digest() == digest
