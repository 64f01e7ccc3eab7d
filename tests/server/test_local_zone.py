"""The machine's time zone has the local times of the C library, or comes with a doubt."""

import os
import time
from datetime import datetime

import pytest

from iotdb_cluster.common import zone_rules
from iotdb_cluster.common.zone_rules import local_region_name, rules_of
from iotdb_cluster.rpc.zones import zone_info
from iotdb_cluster.server import local_zone
from iotdb_cluster.server.local_zone import checked_machine_zone, zone_of_setting


@pytest.fixture
def machine(tmp_path, monkeypatch):
    """Give the C library its own directory of zones, and return a function that sets TZ."""
    for name in "Europe/Berlin", "Australia/Perth", "Etc/GMT+5":
        file = tmp_path / "zoneinfo" / name
        file.parent.mkdir(parents=True)
        file.write_bytes(rules_of(name))
    (tmp_path / "copy").write_bytes(rules_of("Europe/Berlin"))
    monkeypatch.setenv("TZDIR", str(tmp_path / "zoneinfo"))
    zone_of_setting.cache_clear()
    yield lambda setting: monkeypatch.setenv("TZ", setting.format(tmp_path))
    monkeypatch.undo()
    time.tzset()
    zone_of_setting.cache_clear()
    local_region_name.cache_clear()


@pytest.mark.parametrize(
    ("setting", "name"),
    [
        ("Europe/Berlin", "Europe/Berlin"),
        (":Europe/Berlin", "Europe/Berlin"),
        ("UTC", "UTC"),
        *((setting, "UTC") for setting in ("", ":", "utc", "Etc/gmt", "UTC0", "{}/absent/UTC")),
        ("GMT+5", "-05:00"),
        ("Etc/GMT+5", "Etc/GMT+5"),
        ("UTC-8", "+08:00"),
        ("IST-5:30", "+05:30"),
        ("<-03>3", "-03:00"),
        ("CET-1CEST,M3.5.0,M10.5.0/3", "Europe/Paris"),
        ("AEST-10AEDT,M10.1.0,M4.1.0/3", "Australia/Sydney"),
        (":{}/zoneinfo/Australia/Perth", "Australia/Perth"),
        ("{}/copy", "Europe/Berlin"),
    ],
)
def test_the_zone_has_the_local_times_of_the_c_library(machine, caplog, setting, name):
    machine(setting)
    assert (checked_machine_zone(), caplog.messages) == ((name, ""), [])
    for month in range(1, 13):
        local = datetime(2025, month, 15, 8)
        assert local.replace(tzinfo=zone_info(name)).timestamp() == time.mktime(local.timetuple())


@pytest.mark.parametrize(
    "setting",
    ["Mars/Olympus", "/no/such/file", "CET-1CEST,M3.5.0,M10.5.0/5", "AAA-1BBB,M5.1.0,M8.1.0"],
)
def test_a_zone_that_the_c_library_does_not_confirm_has_one_warning(machine, caplog, setting):
    machine(setting)
    doubt = checked_machine_zone().doubt
    assert doubt
    assert checked_machine_zone().doubt == doubt
    assert [message.startswith(doubt) for message in caplog.messages] == [True]


@pytest.mark.parametrize("setting", ["Asia/Tokyo", "+08:00"])
def test_a_named_zone_that_the_c_library_lacks_has_a_warning_but_no_doubt(machine, caplog, setting):
    machine(setting)
    assert checked_machine_zone() == (setting, "")
    assert ["the operating system has the offset" in message for message in caplog.messages] == [True]


def test_a_file_that_is_mounted_over_the_link_counts_by_its_contents(machine, tmp_path, monkeypatch):
    target = tmp_path / "zoneinfo/Etc/UTC"
    target.write_bytes(rules_of("Europe/Berlin"))
    os.symlink(target, tmp_path / "localtime")
    monkeypatch.setattr(zone_rules, "LOCALTIME_FILE", tmp_path / "localtime")
    local_region_name.cache_clear()
    machine("{}/localtime")
    assert checked_machine_zone() == ("Europe/Berlin", "")
    monkeypatch.delenv("TZ")
    assert checked_machine_zone().name == local_region_name() == "Europe/Berlin"


def test_a_missing_localtime_file_means_utc_also_if_tz_names_it(machine, tmp_path, monkeypatch):
    for module in zone_rules, local_zone:
        monkeypatch.setattr(module, "LOCALTIME_FILE", tmp_path / "localtime")
    local_region_name.cache_clear()
    machine(":{}/localtime")
    assert checked_machine_zone() == ("UTC", "")
