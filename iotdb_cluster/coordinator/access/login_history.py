"""Remembers across restarts when each account last logged in on this node with its password and with each secret.

A login only updates memory. The file is rewritten in the background, and sooner if the login shows which credential a
device has: `iotdb accounts revoke` relies on that.
"""

from __future__ import annotations

import asyncio
import logging
from collections.abc import Iterable, Mapping
from math import inf

import msgspec

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.passwords import account_id, has_password
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CorruptData
from iotdb_cluster.common.packing import ChecksumEnvelope
from iotdb_cluster.runtime.tasks import completes_within
from iotdb_cluster.runtime.turns import paced_batches
from iotdb_cluster.runtime.world import FileSystem, Pool, read_file, replace_file

logger = logging.getLogger(__name__)

FILE_NAME = "logins"
PASSWORD = ""  # stands for the password among the hashes of secrets
ROTATION_SAVE_MS = 5_000  # the delay of a save after a repeated login of an account with several credentials
ROUTINE_SAVE_MS = 600_000  # the same for any other account
RETRY_MS = 10_000
PAUSE_MS_MIN = 200  # between saves
PAUSE_MS_PER_USER = 0.05  # so that saves take about 1% of the time, even while a large fleet logs in
USERS_PER_LINE = 500  # they are encoded in one turn
_ENVELOPE = ChecksumEnvelope("the history of logins", b"LOGINS", 1)


class _AccountLogins(msgspec.Struct, array_like=True, gc=False):
    """The identity of an account, and the time of its last login with each credential, the most recent one last."""

    account: str
    times_ms: dict[str, int]


class _Head(msgspec.Struct):
    """The first line of the file. Each further line is a JSON object with the logins of some users.

    `meta_index` is that of the meta state with whose accounts the logins agree, and `members` are its nodes.
    """

    forgotten_until_ms: int = 0
    meta_index: int = 0
    members: set[int] = set()


class LoginHistory:
    """The last logins on this node. It has at most one entry for each existing account and credential."""

    def __init__(self, node: NodeContext) -> None:
        self._node = node
        self._path = f"{node.settings.system_path}/{FILE_NAME}"
        self._head = _Head()
        self._by_user: dict[str, _AccountLogins] = {}
        self._checked_auth: AuthState | None = None  # all entries were compared with it; a snapshot replaces it
        self._save_at_ms = inf  # monotonic
        self._is_save_advanced = asyncio.Event()
        self._saving = asyncio.Lock()
        self.is_loaded = asyncio.Event()
        node.exit_stack.push_async_callback(self._save_if_changed)

    @property
    def forgotten_until_ms(self) -> int:
        """The time before which the cluster may have accepted logins that no node remembers, or 0."""
        return self._head.forgotten_until_ms

    def last_logins_ms(self, user: str) -> Mapping[str, int]:
        """Return when a user last logged in with each secret, by its hash, and with the `PASSWORD`."""
        logins = self._by_user.get(user)
        return logins.times_ms if logins is not None and logins.account == self._account_of(user) else {}

    def record(self, user: str, password_hash: str, credential: str) -> None:
        """Record a login with the hash of a secret, or with the `PASSWORD`. `password_hash` is the account's."""
        account = account_id(password_hash)
        logins = self._by_user.get(user)
        if logins is None or logins.account != account:
            logins = self._by_user[user] = _AccountLogins(account, {})
        is_switch = next(reversed(logins.times_ms), None) != credential
        logins.times_ms.pop(credential, None)
        logins.times_ms[credential] = self._node.world.clock.wall_ms()

        if is_switch:
            self._save_within(0)
        elif len(self._node.meta.state.auth.secrets_of(user)) + has_password(password_hash) > 1:
            # The device may have used the other credential on another node since its previous login here.
            self._save_within(ROTATION_SAVE_MS)
        else:
            self._save_within(ROUTINE_SAVE_MS)

    def follow_meta_state(self, changed_users: Iterable[str]) -> None:
        """Forget the revoked credentials of these users, and note the events in which the cluster loses logins."""
        if not self.is_loaded.is_set():
            return
        for user in changed_users:
            if self._forget_revoked(user):
                self._save_within(ROTATION_SAVE_MS)

        state, head = self._node.meta.state, self._head
        if state.auth is not self._checked_auth and self._by_user:
            self._save_within(ROUTINE_SAVE_MS)
        removed = set(filter(state.is_removed_node, head.members))
        members = head.members.union(state.cluster.nodes) - removed
        # The logins on a removed node are gone, and a backup has none.
        if removed or state.restoring:
            head.forgotten_until_ms = self._node.world.clock.wall_ms()
        if members != head.members or state.restoring:
            head.members = members
            self._save_within(0)

    async def run(self) -> None:
        """Load the file, and then keep it up to date, until cancelled."""
        await self._load()
        clock = self._node.world.clock
        while True:
            while (left_ms := self._save_at_ms - clock.monotonic_ms()) > 0:
                self._is_save_advanced.clear()
                if not await completes_within(self._is_save_advanced.wait(), min(left_ms, ROUTINE_SAVE_MS)):
                    break
            is_saved = await self._save_if_changed()
            pause_ms = PAUSE_MS_MIN + PAUSE_MS_PER_USER * len(self._by_user)
            await asyncio.sleep((pause_ms if is_saved else RETRY_MS) / 1000)

    def _account_of(self, user: str) -> str | None:
        hashed = self._node.meta.state.auth.password_of(user)
        return None if hashed is None else account_id(hashed)

    def _forget_revoked(self, user: str) -> bool:
        """Remove a user's logins with credentials that no longer exist. Return whether there were any."""
        logins, meta = self._by_user.get(user), self._node.meta
        if logins is None or meta.index < self._head.meta_index:  # after a start, the state may be older than the file
            return False
        valid = {secret.hashed for secret in meta.state.auth.secrets_of(user)}
        if has_password(meta.state.auth.password_of(user) or ""):
            valid.add(PASSWORD)
        kept = {credential: ms for credential, ms in self.last_logins_ms(user).items() if credential in valid}
        has_changed = kept != logins.times_ms
        logins.times_ms = kept
        if not kept:
            del self._by_user[user]
        return has_changed

    def _save_within(self, delay_ms: float) -> None:
        at_ms = self._node.world.clock.monotonic_ms() + delay_ms
        if at_ms < self._save_at_ms:
            self._save_at_ms = at_ms
            self._is_save_advanced.set()

    async def _load(self) -> None:
        world = self._node.world
        try:
            self._head, stored = await world.workers.run(_read, world.files, self._path, pool=Pool.SYNC)
        except (OSError, CorruptData, msgspec.DecodeError) as error:
            stored = {}
            if self._node.requests.start > 1:  # release 0.8.0 did not write the file
                logger.info("the logins before this start are unknown: %s", error)
                self._head.forgotten_until_ms = world.clock.wall_ms()
        for user, recent in self._by_user.items():  # these have logged in meanwhile
            if user in stored and stored[user].account == recent.account:
                earlier = {key: ms for key, ms in stored[user].times_ms.items() if key not in recent.times_ms}
                recent.times_ms = earlier | recent.times_ms
        stored.update(self._by_user)
        self._by_user = stored
        self.is_loaded.set()
        self.follow_meta_state(())

    async def _save_if_changed(self) -> bool:
        """Write the file if it is outdated. Return False if that has failed, as on a full disk."""
        world = self._node.world
        async with self._saving:
            if self._save_at_ms == inf or not self.is_loaded.is_set():
                return True
            self._save_at_ms = inf
            is_saved = False
            try:
                lines = await self._encode()
                await world.workers.run(_write, world.files, self._path, lines, pool=Pool.SYNC)
                is_saved = True
            except OSError as error:
                logger.warning("cannot store the history of logins: %s", error)
            finally:
                if not is_saved:
                    self._save_within(0)
            return is_saved

    async def _encode(self) -> list[bytes]:
        meta = self._node.meta
        is_unchecked = meta.state.auth is not self._checked_auth and meta.index >= self._head.meta_index
        if is_unchecked:
            self._checked_auth = meta.state.auth
        lines = []
        async for users in paced_batches(list(self._by_user), USERS_PER_LINE):
            for user in users if is_unchecked else ():
                self._forget_revoked(user)
            lines.append(msgspec.json.encode({user: self._by_user[user] for user in users if user in self._by_user}))
        self._head.meta_index = max(self._head.meta_index, meta.index)
        return [msgspec.json.encode(self._head, order="deterministic"), *lines]


def _read(files: FileSystem, path: str) -> tuple[_Head, dict[str, _AccountLogins]]:
    head, *lines = bytes(_ENVELOPE.open(read_file(files, path), path)[1]).split(b"\n")
    by_user: dict[str, _AccountLogins] = {}
    for line in lines:
        by_user |= msgspec.json.decode(line, type=dict[str, _AccountLogins])
    return msgspec.json.decode(head, type=_Head), by_user


def _write(files: FileSystem, path: str, lines: list[bytes]) -> None:
    replace_file(files, path, _ENVELOPE.seal(b"\n".join(lines)))
