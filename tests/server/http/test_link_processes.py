"""A short run of the soak test of links, with one real node at each end and TLS between them."""

import json

import pytest

from bench.soak import links

pytestmark = pytest.mark.slow


def test_exports_are_equal_after_cuts_and_kills_at_both_ends(capsys: pytest.CaptureFixture[str]) -> None:
    code = links.main(["--nodes", "1", "--devices", "20", "--minutes", "0.1"])
    report = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert (code, report["faults"]) == (0, 4), report
    assert report["tables"]["meters"]["rows"] > 1_000
