"""Screens, which are saved lists of the console's charts, and the tokens that open them without a login."""

from __future__ import annotations

import base64
from random import Random
from typing import NamedTuple

import msgspec

from iotdb_cluster.common.password_masking import SECRET_PREFIX

# With the prefix of secrets, a token is masked wherever those are. It is longer, so it never counts as a secret.
TOKEN_PREFIX = f"{SECRET_PREFIX}screen"
TOKEN_RANDOM_BYTES = 20
CHARTS_PER_SCREEN_MAX = 12


class Screen(msgspec.Struct, frozen=True):
    """A named list of charts, each as the URL parameters of the console's Explore page.

    `user` and `account` are the name and the identity of its owner. Both are empty for the administrator, whose name
    depends on the cluster. `token_hash` is empty unless the screen is shared, which it has been since `shared_ms`.
    A restored link `is_paused`, because it may have been revoked after the backup. Otherwise, and before level 12, that
    field is unset.
    """

    user: str
    account: str
    name: str
    charts: tuple[str, ...]
    token_hash: str = ""
    shared_ms: int = 0
    is_paused: bool | msgspec.UnsetType = msgspec.UNSET


class SharedScreen(NamedTuple):
    """The screen that a session has opened with a token. The session may only read what these charts show."""

    name: str
    charts: tuple[str, ...]


def generate_token(random: Random) -> str:
    """Return a new token. Its characters need no escaping in a URL."""
    return TOKEN_PREFIX + base64.b32encode(random.randbytes(TOKEN_RANDOM_BYTES)).decode().lower()
