"""Every meta command against `commands.txt`: its stored bytes, and its outcomes with missing or ill-typed fields.

Nodes of two releases apply the same log, so a line of that file never changes. A new command or field adds one.
"""

from __future__ import annotations

import hashlib
import json
from collections.abc import Iterator
from pathlib import Path
from typing import Any, get_args

from iotdb_cluster.common import packing
from iotdb_cluster.meta import MetaState, command_codec, commands

# One log, whose lines have the digest of `outcomes` and the command.
LOG = [line.split(" ", 1) for line in Path(__file__).with_name("commands.txt").read_text("utf-8").splitlines()]


def variants(head: dict[str, Any]) -> Iterator[dict[str, Any]]:
    """Yield a command with an unknown field, and with each of its fields missing or of another type."""
    names = [name for name in head if name not in ("v", "kind", "request")]
    yield {**head, "unknown": 1}
    for position, name in enumerate(names):
        yield {key: value for key, value in head.items() if key != name}
        yield {**head, name: None}
        yield {**head, **dict.fromkeys(names[position:], True)}


def outcomes(snapshot: bytes, text: str) -> str:
    """Return a digest of the results and states that a command and its variants produce from a snapshot."""
    digest = hashlib.sha256()
    head = json.loads(text)
    for variant in (head, *variants(head)):
        state = MetaState.load(snapshot)
        result = state.apply(state.applied + 1, packing.pack(variant))
        error = result.error and [int(result.error.code), result.error.message]
        digest.update(packing.pack([result.value, error], [state.dump()]))
    return digest.hexdigest()[:12]


def test_every_command_encodes_to_its_recorded_bytes() -> None:
    kinds = set()
    for _, text in LOG:
        payload = packing.join(text.encode())
        request, command = command_codec.decode(1, payload)
        assert command_codec.encode(command, request) == payload
        kinds.add(type(command))
    assert kinds == set(get_args(commands.Command))


def test_intact_and_malformed_commands_have_their_recorded_outcomes() -> None:
    state = MetaState()
    for expected, text in LOG:
        assert outcomes(state.dump(), text) == expected, text
        state.apply(state.applied + 1, packing.join(text.encode()))
