"""Keeps a full restore from reviving the credentials that were revoked after its backup."""

from __future__ import annotations

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.passwords import account_id, has_password, no_password
from iotdb_cluster.common.warning_text import WarningText
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.runtime.turns import paced

NAMES_SHOWN_MAX = 5


async def apply_revocations(backup: AuthState, later: AuthState, *, keeps_new_secrets: bool) -> list[WarningText]:
    """Remove the secrets and passwords from a backup's accounts that a later state of its cluster no longer has.

    With `keeps_new_secrets`, the accounts get all their later secrets. That is wrong for those of a later snapshot,
    which may have been passed over because an intruder had created some. Returns a warning if any login is lost.
    """
    affected = []
    async for user in paced(backup.users()):
        before = backup.secrets_of(user)
        current = later.secrets_of(user)
        kept = current if keeps_new_secrets else tuple(secret for secret in before if secret in current)
        backup.set_secrets(user, kept)
        password = backup.password_of(user) or ""
        is_removed = has_password(password) and not has_password(later.password_of(user) or "")
        if is_removed and user != backup.administrator:
            backup.set_password(user, no_password(account_id(password)))
        if (before or is_removed) and not kept:
            affected.append(user)
    if not affected:
        return []
    shown = ", ".join(affected[:NAMES_SHOWN_MAX] + ["..."] * (len(affected) > NAMES_SHOWN_MAX))
    text = (
        f"credentials of {count_of(len(affected), 'accounts')} were revoked after the backup, and are not restored "
        f"({shown}): use `iotdb accounts rotate` or ALTER USER for those that need new ones, and drop the others"
    )
    return [WarningText(text)]
