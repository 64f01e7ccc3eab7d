"""The snapshot that a restore chooses, and the locations that name a repository."""

import re
from types import SimpleNamespace

import pytest

from iotdb_cluster.backup.repository.reader import choose_snapshot
from iotdb_cluster.backup.repository.stores import LOCATION_CHARS_MAX, parse_location, redact_location
from iotdb_cluster.common.errors import CallerError, CorruptData


@pytest.mark.parametrize(
    ("readable", "corrupt", "named", "incomplete", "outcome"),
    [
        ("", "", "", "", "/r has no snapshots"),
        ("", "1-a", "", "", "snapshot 1-a is missing .* --salvage"),
        ("1-a", "2-a", "3-a", "", "unknown 3-a"),
        ("2-a 3-a", "1-b", "", "", "3-a"),
        ("2-b", "2-a", "", "", "snapshot 2-a is missing .*"),
        ("2-a", "1-a", "1-a", "", "snapshot 1-a is missing .*"),
        ("1-b 2-a", "3-a", "1-b", "2-a", "1-b"),
        ("1-b 2-b", "", "", "", "2-b"),
        ("1-b 2-a", "", "", "1-b", "1-b"),
        ("1-b 2-b 3-a", "", "", "1-b", "1-b this resumed .* 2-b"),
        ("1-a 2-a 3-b", "", "", "", "2-a .* several clusters.*"),
        ("1-b 2-b 3-c", "", "", "", "/r .* each are 3-c .* 2-b .*"),
    ],
)
def test_choice_of_a_snapshot(readable: str, corrupt: str, named: str, incomplete: str, outcome: str) -> None:
    """Each id consists of a time and a cluster. The contacted cluster is `a`."""
    snapshots = [
        SimpleNamespace(id=name, sequence=int(name[0]), cluster_id=name[2], bytes=0) for name in readable.split()
    ]
    repository = SimpleNamespace(location="/r", is_salvage=False, snapshots=lambda: (snapshots, corrupt.split()))
    repository.unknown_snapshot = lambda name: CorruptData(f"unknown {name}")
    try:
        chosen, warnings = choose_snapshot(repository, named, incomplete.split(), "a")
        text = " ".join([chosen.id, *warnings])
    except (CallerError, CorruptData) as error:
        text = getattr(error, "message", str(error))
    assert re.fullmatch(outcome, text)


@pytest.mark.parametrize(
    ("readable", "corrupt", "before_s", "outcome"),
    [
        ("10-a 20-a 30-a", "", 25, "20-a"),
        ("10-a 20-a 30-a", "", 22, "10-a"),  # the second was still pinning its groups
        ("10-a 20-a", "", 5, "/r has no snapshots before 1970-01-01 00:00:05 UTC: the oldest is .*10Z-a"),
        ("10-a 20-a 01-a", "", 25, "20-a"),  # the clock was set back before the third
        ("10-a 59-a 20-a", "", 25, "20-a"),
        ("10-a", "30-a", 25, "10-a"),
        ("10-a", "20-a", 25, "snapshot .*20Z-a is missing .*"),
        ("10-a 20-b", "", 25, "10-a .* several clusters, and this is the newest before .*"),
        ("10-b 20-b 30-a", "", 25, r"/r has snapshots of several clusters: .* are \S+20Z-b \(cluster b, 0 bytes\)"),
    ],
)
def test_choice_of_the_last_snapshot_before_a_time(readable: str, corrupt: str, before_s: int, outcome: str) -> None:
    """Each snapshot is given by its second and its cluster, and needs two seconds to pin its groups."""

    def id_of(name: str) -> str:
        return f"19700101T0000{name.replace('-', 'Z-')}"

    snapshots = [
        SimpleNamespace(id=id_of(name), sequence=number, cluster_id=name[-1], bytes=0, taken_ms=int(name[:2]) * 1000)
        for number, name in enumerate(readable.split())
    ]
    for snapshot in snapshots:
        snapshot.pinned_ms = snapshot.taken_ms + 2_000
    listing = snapshots, list(map(id_of, corrupt.split()))
    repository = SimpleNamespace(location="/r", is_salvage=False, snapshots=lambda: listing)
    try:
        chosen, warnings = choose_snapshot(repository, "", [], "a", before_s * 1000)
        text = " ".join([chosen.id[-5:].replace("Z", ""), *warnings])
    except (CallerError, CorruptData) as error:
        text = getattr(error, "message", str(error))
    assert re.fullmatch(outcome, text), text


def test_locations_are_normalized_and_never_show_credentials() -> None:
    longest = "/".ljust(LOCATION_CHARS_MAX, "a")
    for text, canonical in {
        "/a//b/": "/a/b",
        "s3://abc": "s3://abc",
        "s3://abc//d/": "s3://abc/d",
        longest: longest,
    }.items():
        assert (parse_location(text), redact_location(text)) == (canonical, text)
    for text in ("", "/", "a/b", "/a\n", longest + "a", "s3://key:secret@abc", "s3://abc/d?secret"):
        with pytest.raises(CallerError) as refusal:
            parse_location(text)
        assert "secret" not in refusal.value.message + redact_location(text)
