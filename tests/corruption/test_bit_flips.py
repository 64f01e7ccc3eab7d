"""The short form of `bit_flips.py`: some flipped bits in every kind of file."""

from __future__ import annotations

import pytest

from tests.corruption import bit_flips

SHORT = 40
KINDS = ("chunk", "compacted chunk", "manifest", "checkpoint", "schema", "log segment", "identity", "incarnation")


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_a_flipped_bit_is_noticed_or_harmless(kind: str) -> None:
    assert kind in bit_flips.KINDS
    outcomes = bit_flips.run_kind(kind, SHORT, 7)
    assert outcomes["wrong"] == []
    assert outcomes["noticed"] > SHORT // 8, "many bits of a file mean something"
