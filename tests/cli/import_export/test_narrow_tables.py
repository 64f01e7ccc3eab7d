"""Tests the import of narrow tables (time, tag, value), in which each tag becomes a series with its own type."""

from collections.abc import Callable
from typing import Any

import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.batch import ValueCounts
from iotdb_cluster.cli.import_export.files.options import DataFileError

Load = Callable[..., Any]
T1, T2, T3 = (f"2024-03-14T10:00:0{second}Z" for second in (1, 2, 3))
ROOMS = f"time,room,quantity,value\n{T1},hall,humidity,41.5\n{T1},hall,door,open\n{T1},lab,humidity,38.5\n"
BY_ROOM = {"root.f.hall.humidity": [41.5], "root.f.hall.door": ["open"], "root.f.lab.humidity": [38.5]}


def test_narrow_import_takes_device_and_measurement_from_columns(load: Load) -> None:
    assert load(ROOMS, device_columns=("room",)).values == BY_ROOM
    assert load(ROOMS.replace("room", "device")).values == BY_ROOM
    assert load(ROOMS.replace("room", "sensor_id")).values == BY_ROOM
    assert load(ROOMS.replace("quantity", "was"), device_columns=("room",), measurement_column="was").values == BY_ROOM
    with pytest.raises(DataFileError, match="--device-column room"):
        load(ROOMS)


@pytest.mark.parametrize("options", [{}, {"device_columns": ("entity_id",)}])
def test_home_assistant_history_imports_one_typed_series_per_entity(load: Load, options: dict[str, Any]) -> None:
    loaded = load(
        f"entity_id,state,last_changed\nsensor.room,20.5,{T1}\nsensor.room,unavailable,{T2}\nsensor.power,910,{T3}\n"
        f"switch.fan,on,{T1}\nswitch.fan,unknown,{T2}\nsensor.wh,9007199254740993,{T1}\nsensor.off,unknown,{T1}\n",
        **options,
    )
    assert {path: (loaded.types[path], values) for path, values in loaded.values.items()} == {
        "root.f.sensor_room.state": ("DOUBLE", [20.5]),
        "root.f.sensor_power.state": ("INT32", [910]),
        "root.f.switch_fan.state": ("TEXT", ["on", "unknown"]),
        "root.f.sensor_wh.state": ("INT64", [9007199254740993]),
    }
    assert loaded.counts == ValueCounts(read=7, stored=5, empty=2)


def test_historian_export_imports_value_and_quality_per_tag(load: Load) -> None:
    content = f"TagName;DateTime;Value;Quality\nFT-101;{T1};1,5;Good\nXV-7;{T2};true;Bad\n"
    assert load(content).values == {
        "root.f.FT_101.Value": [1.5],
        "root.f.FT_101.Quality": ["Good"],
        "root.f.XV_7.Value": [True],
        "root.f.XV_7.Quality": ["Bad"],
    }
    assert load(content, rename={"Quality": ""}).values == {"root.f.FT_101": [1.5], "root.f.XV_7": [True]}


@pytest.mark.parametrize(
    ("header", "advice"),
    [("time,was,value", "--measurement-column was"), ("time,sensor,temp", "--device-column sensor")],
)
def test_tag_column_that_changes_late_in_file_requires_an_option(
    load: Load, monkeypatch: pytest.MonkeyPatch, header: str, advice: str
) -> None:
    monkeypatch.setattr(records, "BLOCK_BYTES", 5_000)
    content = header + "\n" + "".join(f"{1_700_000_000 + row},{'ab'[row > 600]},1.5\n" for row in range(700))
    with pytest.raises(DataFileError, match=advice):
        load(content)
    assert len(load(content, wide=True).points) == 2


def test_numeric_tags_are_imported_and_ambiguous_tag_columns_rejected(load: Load) -> None:
    rows = f"{T1},1001,1.5\n{T2},1002,2.5\n{T3},1001,3.5\n"
    assert load(f"time,tag,value\n{rows}").values == {"root.f.`1001`": [1.5, 3.5], "root.f.`1002`": [2.5]}
    for content in (f"time,id,value\n{rows}", "time,point,pv\n" + rows.replace(",100", ",FT")):
        with pytest.raises(DataFileError, match="would be mixed in one series"):
            load(content)
    assert load(f"time,id,value\n{T1},1,1.5\n{T2},2,2.5\n").values["root.f.id"] == [1, 2]


def test_numeric_quantity_column_is_not_treated_as_tag(load: Load) -> None:
    assert load(f"time,quantity,value,status\n{T1},3,1.5,ok\n{T2},4,2.5,bad\n").values == {
        "root.f.quantity": [3, 4],
        "root.f.value": [1.5, 2.5],
        "root.f.status": ["ok", "bad"],
    }


def test_similar_tag_values_map_to_distinct_device_names(load: Load) -> None:
    tags = ["A+", "A-", "A", "a b", "a_b", "a-b", "New York", "NA", "%", "#", "41", "é", "e"]
    names = ["`A+`", "`A-`", "A", "`a b`", "a_b", "`a-b`", "New_York", "NA", "`%`", "`#`", "`41`", "`é`", "e"]
    files = [f"register,time,kwh\n{tag},{T1},{number}\n" for number, tag in enumerate(tags)]
    expected = {f"root.f.{name}.kwh": [number] for number, name in enumerate(names)}
    assert load(*files, device_columns=("register",)).values == expected
    assert load(files[1], device_columns=("register",)).values == {"root.f.`A-`.kwh": [1]}


def test_a_tag_has_one_type_in_all_files(load: Load) -> None:
    loaded = load(f"tag,time,value\na,{T1},1\nb,{T1},on\n", f"tag,time,value\na,{T2},1.5\n")
    assert loaded.types == {"root.f.a": "DOUBLE", "root.f.b": "TEXT"}


def test_text_among_numeric_values_fails_with_null_option_hint(load: Load) -> None:
    content = "tag,time,value\n" + "".join(f"a,{1_700_000_000 + row},{row or 'Bad Input'}\n" for row in range(9))
    with pytest.raises(DataFileError, match=r"for a: 1 of 9 values are not numbers .* --null 'Bad Input'"):
        load(content)
    assert load(content, nulls=("Bad Input",)).counts == ValueCounts(read=9, stored=8, empty=1)


def test_a_row_without_a_tag_is_rejected(load: Load) -> None:
    loaded = load(f"tag,time,value\na,{T1},1\n,{T2},2\n")
    assert (loaded.counts, len(loaded.reasons)) == (ValueCounts(read=2, stored=1, rejected=1), 1)


def test_narrow_import_takes_series_path_and_type_from_columns(load: Load) -> None:
    loaded = load(f"series,type,time,value\nroot.x.`d-1`.a,FLOAT,{T1},2\nroot.x.d.b,DATE,{T1},20240630\n")
    assert loaded.types == {"root.x.`d-1`.a": "FLOAT", "root.x.d.b": "DATE"}


def _influx_table(kind: str, tag: str, rows: list[str]) -> str:
    return (
        "#group,false,false,true,true,false,false,true,true,true\r\n"
        f"#datatype,string,long,dateTime:RFC3339,dateTime:RFC3339,dateTime:RFC3339,{kind},string,string,string\r\n"
        "#default,_result,,,,,,,,\r\n"
        f",result,table,_start,_stop,_time,_value,_field,_measurement,{tag}\r\n"
        + "".join(f",,0,{T1},{T3},{row}\r\n" for row in rows)
        + "\r\n"
    )


def test_import_reads_annotated_influxdb_csv_with_several_tables(load: Load) -> None:
    content = (
        _influx_table("double", "host", [f"{T1},20,load,cpu,a", f"{T1},21,idle,cpu,a", f"{T1},22,load,cpu,b"])
        + _influx_table("string", "host", [f"{T1},007,mode,cpu,a", f'{T2}," x,y",mode,cpu,a'])
        + _influx_table("long", "region", [f"{T2},5,used,mem,eu", f"{T3},5"])
    )
    loaded = load(content)
    assert {path: (loaded.types[path], values) for path, values in loaded.values.items()} == {
        "root.f.cpu.a.load": ("DOUBLE", [20.0]),
        "root.f.cpu.a.idle": ("DOUBLE", [21.0]),
        "root.f.cpu.b.load": ("DOUBLE", [22.0]),
        "root.f.cpu.a.mode": ("TEXT", ["007", " x,y"]),
        "root.f.mem._.eu.used": ("INT64", [5]),
    }
    assert [reason[:9] for reason in loaded.reasons] == ["Line '21'"]


@pytest.mark.parametrize(
    "content",
    [
        f",result,table,_time,_value,_field,_measurement,host\n,_result,0,{T1},1.5,load,cpu,a\n",
        f"#datatype measurement,tag,double,dateTime:RFC3339\nm,host,load,time\ncpu,a,1.5,{T1}\n",
        f"#group,false,false,false,true,true,false\n,result,table,_time,_measurement,host,load\n,,0,{T1},cpu,a,1.5\n",
    ],
    ids=["without annotations", "for influx write", "pivoted"],
)
def test_import_reads_unannotated_and_pivoted_influxdb_csv(load: Load, content: str) -> None:
    assert load(content, device="root.i").values == {"root.i.cpu.a.load": [1.5]}


def test_mode_column_is_imported_as_values_instead_of_tags(load: Load) -> None:
    loaded = load(f"time,mode,value\n{T1},auto,1\n{T2},manual,2\n")
    assert loaded.values == {"root.f.mode": ["auto", "manual"], "root.f.value": [1, 2]}
