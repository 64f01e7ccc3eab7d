"""Secrets: passwords that the server generates. They cannot be guessed, so a fast hash without a salt protects them."""

from __future__ import annotations

import base64
import hashlib
import hmac
import re
from collections.abc import Iterable
from random import Random
from typing import NamedTuple

from iotdb_cluster.common.password_masking import SECRET_PREFIX

SECRETS_PER_USER = 2  # the old and the new one of a rotation
USERS_PER_STATEMENT = 1_000  # every node applies them in one turn
USER_NAME_CHARS_MAX = 256
FINGERPRINT_CHARS = 16
_RANDOM_CHARS = 27  # 135 bits. With the prefix it fits into the 32 characters that some devices allow
_SECRET = re.compile(rf"{SECRET_PREFIX}[a-z2-7]{{{_RANDOM_CHARS}}}")


class StoredSecret(NamedTuple):
    """What the cluster keeps of a secret. Its name is unique within its account."""

    name: str
    hashed: str
    created_ms: int


def generate_secret(random: Random) -> str:
    """Return a new secret. Its characters need no escaping in a URL, a shell or a CSV file."""
    return SECRET_PREFIX + base64.b32encode(random.randbytes(20)).decode()[:_RANDOM_CHARS].lower()


def is_secret(text: str) -> bool:
    """Return whether a text has the form of a secret."""
    return _SECRET.fullmatch(text) is not None


def hash_secret(secret: str) -> str:
    return hashlib.sha256(secret.encode()).hexdigest()


def fingerprint_of(hashed: str) -> str:
    """Return the part of a secret's hash that listings show."""
    return hashed[:FINGERPRINT_CHARS]


def matching_secret(password: str, secrets: Iterable[StoredSecret]) -> StoredSecret | None:
    """Return the secret that a client has sent as its password, or None."""
    if not is_secret(password):
        return None
    hashed = hash_secret(password)
    return next((secret for secret in secrets if hmac.compare_digest(secret.hashed, hashed)), None)


def user_name_problem(name: str) -> str | None:
    """Return why CREATE USERS refuses a name, or None. It accepts short names, which must equal a tag's value."""
    if len(name) > USER_NAME_CHARS_MAX:
        return f"is longer than {USER_NAME_CHARS_MAX} characters"
    if not any(map(str.isalnum, name)):  # such names stand for a dropped owner, for example
        return "has no letter or digit"
    if not name.isprintable() or name != name.strip():
        return "has an invisible character, or begins or ends with a space"
    return None
