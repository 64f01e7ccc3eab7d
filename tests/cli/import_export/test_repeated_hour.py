"""Local times in the repeated hour whose occurrence the order of the rows does not show."""

from datetime import datetime
from zoneinfo import ZoneInfo

import pytest

from iotdb_cluster.cli.import_export.files import records
from iotdb_cluster.cli.import_export.files.options import DataFileError

CHICAGO = ZoneInfo("America/Chicago")


def at(clock, fold=0):
    return int(datetime.fromisoformat(f"2023-11-05 {clock}").replace(tzinfo=CHICAGO, fold=fold).timestamp()) * 1000


@pytest.mark.parametrize("step", [1, -1])
@pytest.mark.parametrize("clocks", [["01:30"], ["00:00", "01:00", "02:00"], ["00:40", "01:10", "01:40", "02:10"]])
def test_an_hour_that_the_rows_pass_once_needs_an_option(load, clocks, step):
    content = "time,kw\n" + "".join(f"2023-11-05 {clock},1.5\n" for clock in clocks[::step])
    with pytest.raises(DataFileError, match=r"01:.0 occurs twice in America/Chicago.*--zone -06:00 .*--repeated-hour"):
        load(content, zone=CHICAGO)
    for fold, choice in enumerate(["first", "second"]):
        loaded = load(content, zone=CHICAGO, repeated_hour=choice)
        assert loaded.points == {"root.f.kw": {at(clock, fold): 1.5 for clock in clocks}}


@pytest.mark.parametrize("block_bytes", [60, 1 << 20])
def test_the_option_leaves_the_devices_whose_rows_show_their_hour(load, monkeypatch, block_bytes):
    monkeypatch.setattr(records, "BLOCK_BYTES", block_bytes)
    times = [("00:45", 0), ("01:15", 0), ("01:45", 0), ("01:15", 1), ("01:45", 1), ("02:15", 0)]
    content = "time,pump,kw\n" + "".join(f"2023-11-05 {clock},a,{kw}\n" for kw, (clock, _) in enumerate(times))
    expected = {"root.f.a.kw": {at(*time): kw for kw, time in enumerate(times)}}
    assert load(content, zone=CHICAGO, device_columns=("pump",)).points == expected
    content += "2023-11-05 01:20,b,9\n"
    with pytest.raises(DataFileError, match=r"01:.0 occurs twice"):
        load(content, zone=CHICAGO, device_columns=("pump",))
    loaded = load(content, zone=CHICAGO, device_columns=("pump",), repeated_hour="second")
    assert loaded.points == expected | {"root.f.b.kw": {at("01:20", 1): 9}}


def test_a_date_alone_starts_its_day_where_midnight_occurs_twice(load):
    zone = ZoneInfo("America/Havana")
    loaded = load("date,kwh\n2023-11-06,6\n2023-11-05,5\n2023-11-04,4\n", zone=zone)
    days = {int(datetime(2023, 11, day, tzinfo=zone).timestamp()) * 1000: day for day in (4, 5, 6)}
    assert loaded.points == {"root.f.kwh": days}


@pytest.mark.parametrize("block_bytes", [60, 1 << 20])
def test_a_time_without_an_offset_among_times_with_one_needs_an_option(load, monkeypatch, block_bytes):
    monkeypatch.setattr(records, "BLOCK_BYTES", block_bytes)
    content = "time,kw\n2023-11-05 00:50-05:00,1\n2023-11-05 01:10-05:00,2\n2023-11-05 01:10-06:00,3\n"
    exact = {at("00:50"): 1, at("01:10"): 2, at("01:10", 1): 3}
    assert load(content + "2023-11-05 02:30,4\n", zone=CHICAGO).points == {"root.f.kw": exact | {at("02:30"): 4}}
    content += "2023-11-05 01:30,4\n"
    with pytest.raises(DataFileError, match="01:30 occurs twice"):
        load(content, zone=CHICAGO)
    for fold, choice in enumerate(["first", "second"]):
        assert load(content, zone=CHICAGO, repeated_hour=choice).points == {"root.f.kw": exact | {at("01:30", fold): 4}}
