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
