"""Password hashing. It is deliberately slow, so call it on a worker thread."""

from __future__ import annotations

import hashlib
import hmac

from iotdb_cluster.common.cache import Cache
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.limits import VERIFIED_PASSWORDS_MAX

DEFAULT_PASSWORD = "root"  # of the administrator
PASSWORD_CHARS_MIN = 4
PASSWORD_CHARS_MAX = 1_024
SALT_BYTES = 16
COST = 1 << 13  # scrypt's N with r = 8: 8 MiB and about 20 ms per login
REJECTED_PASSWORDS_MAX = 1_000
_BLOCK = 8
_HASH_BYTES = 32


def check_password(password: str) -> None:
    """Validate the length of a password. Raise CallerError 411 if it is too short or too long."""
    if len(password) < PASSWORD_CHARS_MIN:
        text = f"Password's size must be greater than or equal to {PASSWORD_CHARS_MIN}"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)
    if len(password) > PASSWORD_CHARS_MAX:
        text = f"Password's size must be at most {PASSWORD_CHARS_MAX}"
        raise CallerError(Status.QUERY_PROCESS_ERROR, text)


def hash_password(password: str, salt: bytes) -> str:
    """Return the stored form, "scrypt$cost$block$salt$hash". `salt` must end with `SALT_BYTES` new random bytes."""
    digest = _digest(password, salt, COST, _BLOCK)
    return f"scrypt${COST}${_BLOCK}${salt.hex()}${digest.hex()}"


def no_password(account: str) -> str:
    """Return the stored form for an account without a password. No password matches its empty hash, in any release."""
    return f"scrypt$2$1${account}$"


def has_password(hashed: str) -> bool:
    return bool(hashed.rpartition("$")[2])


def account_id(hashed: str) -> str:
    """Return the identity of the account that has this password hash: the first `SALT_BYTES` of the salt, in hex.

    CREATE USER draws these bytes and password changes keep them, so the accounts of every release have an identity.
    """
    parts = hashed.split("$")
    return parts[3][: 2 * SALT_BYTES] if parts[0] == "scrypt" else ""


def verify_password(password: str, hashed: str) -> bool:
    """Return whether the password matches the hash. No password matches an empty hash."""
    if not hashed or len(password) > PASSWORD_CHARS_MAX:
        return False
    kind, cost, block, salt, digest = hashed.split("$")
    if kind != "scrypt":
        return False
    return hmac.compare_digest(_digest(password, bytes.fromhex(salt), int(cost), int(block)), bytes.fromhex(digest))


class VerifiedPasswords:
    """Caches verifications, because many devices share a password, and may keep sending it after it has changed.

    The cache holds only hashes with a key that is private to this process.
    """

    def __init__(self, key: bytes) -> None:
        self._key = key
        self._verified = Cache[bytes, bool]("verified_passwords", entries_max=VERIFIED_PASSWORDS_MAX)
        # Separate, so that guesses cannot displace correct passwords.
        self._rejected = Cache[bytes, bool]("rejected_passwords", entries_max=REJECTED_PASSWORDS_MAX)

    def fingerprint(self, password: str, hashed: str) -> bytes:
        return hmac.digest(self._key, f"{hashed} {password}".encode("utf-8", "surrogatepass"), "sha256")

    def is_verified(self, password: str, hashed: str) -> bool:
        """Return whether the password is cached as correct for this hash."""
        return len(password) <= PASSWORD_CHARS_MAX and bool(self._verified.get(self.fingerprint(password, hashed)))

    def cached_result(self, password: str, hashed: str) -> bool | None:
        """Return the cached verdict on a password, or None if it has to be hashed."""
        if self.is_verified(password, hashed):
            return True
        if len(password) > PASSWORD_CHARS_MAX or not has_password(hashed):
            return False
        return False if self._rejected.get(self.fingerprint(password, hashed)) else None

    def verify(self, password: str, hashed: str) -> bool:
        """Return whether the password matches the hash, and cache the result."""
        is_correct = self.cached_result(password, hashed)
        if is_correct is None:
            is_correct = verify_password(password, hashed)
            (self._verified if is_correct else self._rejected).put(self.fingerprint(password, hashed), True)
        return is_correct


def _digest(password: str, salt: bytes, cost: int, block: int) -> bytes:
    # A lone surrogate cannot come from UTF-8, but must not end a login with an encoding error either.
    text = password.encode("utf-8", "surrogatepass")
    return hashlib.scrypt(text, salt=salt, n=cost, r=block, p=1, maxmem=1 << 26, dklen=_HASH_BYTES)
