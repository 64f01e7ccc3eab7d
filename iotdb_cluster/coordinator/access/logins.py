"""Checks passwords and secrets, and throttles password guessing.

Attempts are counted per user and address, so failures at one address do not affect another. Each such pair has a few
permits for concurrent checks. A failed attempt holds its permit and delays its response, for longer with each failure.
Further attempts wait for a permit even with the right password, since an immediate response would confirm a guess.
Repeating a wrong password is not a new guess and holds no permit, so outdated clients do not lock out their neighbors.
A secret cannot be guessed, so a correct one needs no permit.
"""

from __future__ import annotations

import asyncio
import logging
from collections import OrderedDict, defaultdict
from collections.abc import Callable
from typing import NoReturn

from iotdb_cluster.auth.passwords import (
    DEFAULT_PASSWORD,
    PASSWORD_CHARS_MAX,
    VerifiedPasswords,
    account_id,
    has_password,
)
from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.addresses import client_host, normalize_host
from iotdb_cluster.common.errors import CallerError, InvariantViolation, Status
from iotdb_cluster.common.limits import (
    FAILED_LOGINS_FORGOTTEN_MS,
    FAILED_LOGINS_FREE,
    FAILED_LOGINS_TRACKED_MAX,
    LOGIN_PAUSE_MS_FIRST,
    LOGIN_PAUSE_MS_MAX,
    LOGIN_WAIT_MS_MAX,
    LOGINS_CHECKED_AT_ONCE,
    PASSWORD_THREADS,
)
from iotdb_cluster.common.screens import SharedScreen
from iotdb_cluster.common.secrets import StoredSecret, hash_secret, matching_secret
from iotdb_cluster.common.sql_names import tree_name
from iotdb_cluster.coordinator.access.audit import AuditLog
from iotdb_cluster.coordinator.access.hashing_queue import HashingQueue, login_groups
from iotdb_cluster.coordinator.access.login_history import PASSWORD, LoginHistory
from iotdb_cluster.rpc.accounts import Credential, UserAccount
from iotdb_cluster.rpc.client_records import DEFAULT_PASSWORD_REFUSAL, ClientInterface
from iotdb_cluster.runtime.world import Pool

logger = logging.getLogger(__name__)

RELEASED_PER_TURN = 128  # logins in one iteration of the event loop
BEGUN_PER_TURN = 32  # logins of one interface; a barrier can release thousands at once


WRONG_PASSWORDS_KEPT = 4  # per user and address
type _UserAndHost = tuple[str, str]  # user and address
_PAUSED_SCREEN = (
    "the link of this screen is paused, because the cluster was restored from a backup: "
    "ask its owner to resume it under Screens, or with ALTER SCREEN"
)


class LoginQueue:
    """A first-in, first-out semaphore for password checks. A waiting login may turn out not to need a permit.

    Such a waiter still passes only at the head of the queue and while a permit is free, so a correct guess succeeds no
    earlier than a wrong one is checked. But thousands of devices with one password pass in a few loop iterations.
    """

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._waiters = OrderedDict[asyncio.Future[bool], Callable[[], bool]]()

    async def enter(self, needs_permit: Callable[[], bool]) -> bool:
        """Wait for the caller's turn. Return whether it holds a permit, which it must then release."""
        turn: asyncio.Future[bool] = asyncio.get_running_loop().create_future()
        self._waiters[turn] = needs_permit
        if len(self._waiters) == 1:
            self._advance()
        try:
            return await turn
        except asyncio.CancelledError:
            self._waiters.pop(turn, None)
            if not turn.cancelled() and turn.result():
                self.release()
            raise

    def release(self) -> None:
        self._free += 1
        self._advance()

    def _advance(self) -> None:
        for _ in range(RELEASED_PER_TURN):
            if not (self._free and self._waiters):
                return
            turn, needs_permit = self._waiters.popitem(last=False)
            if not turn.cancelled():
                turn.set_result(takes_permit := needs_permit())
                self._free -= takes_permit
        asyncio.get_running_loop().call_soon(self._advance)


class _Attempts:
    """The login attempts of one user from one address."""

    def __init__(self) -> None:
        self.queue = LoginQueue(LOGINS_CHECKED_AT_ONCE)
        self.pending = 0  # attempts that are neither refused nor accepted yet
        self.failed = 0
        self.wrong_fingerprints: tuple[bytes, ...] = ()  # fingerprints of the latest wrong passwords
        self.failed_ms = 0.0  # monotonic time of the latest failure

    def pause_ms(self) -> float:
        """Return the delay of the response to the latest failed attempt."""
        doublings = self.failed - FAILED_LOGINS_FREE - 1
        return 0.0 if doublings < 0 else min(LOGIN_PAUSE_MS_MAX, LOGIN_PAUSE_MS_FIRST * 2.0 ** min(doublings, 32))


class Logins:
    """Authenticates the clients of this node."""

    def __init__(
        self,
        node: NodeContext,
        audit: AuditLog,
        on_drop: Callable[[str], None] = lambda _: None,
        history: LoginHistory | None = None,
    ) -> None:
        """`on_drop` is called with the name of each dropped user that has logged in on this node."""
        self._node = node
        self._on_drop = on_drop
        self._history = history
        self._audit = audit
        self._passwords = VerifiedPasswords(node.world.random.randbytes(32))
        self._attempts: dict[_UserAndHost, _Attempts] = {}  # ordered by latest failure, oldest first
        self._accounts: dict[str, UserAccount] = {}  # existing users that have logged in, by name
        self._auth = node.meta.state.auth  # the state from which `_accounts` were last updated
        self._arrivals = defaultdict[ClientInterface, LoginQueue](lambda: LoginQueue(BEGUN_PER_TURN))
        self.hashing = HashingQueue(PASSWORD_THREADS)
        self.accepted = self.refused = 0

    @property
    def tracked_count(self) -> int:
        """The number of (user, address) pairs whose login attempts are being tracked."""
        return len(self._attempts)

    def refresh_accounts(self) -> bool:
        """Update the accounts from the meta state. Return whether a credential that was used here became invalid."""
        auth = self._node.meta.state.auth
        users = auth.take_changed_users()
        if self._history is not None:
            self._history.follow_meta_state(users)
        if auth is not self._auth:  # a snapshot or a restore may have changed any account
            self._auth = auth
            users = list(self._accounts)
        has_ended = False
        for user in users:
            if (account := self._accounts.get(user)) is not None and self._refresh_account(user, account):
                account.notify()
                has_ended = True
        return has_ended

    def _refresh_account(self, user: str, account: UserAccount) -> bool:
        hashed = self._auth.password_of(user)
        # A restore replaces the administrator's hash, but that account cannot be dropped.
        if hashed is None or not (account.is_administrator or account_id(hashed) == account.id):
            account.is_dropped = True
            del self._accounts[user]
            self._on_drop(user)
            return True

        account.password_hash = hashed
        revoked = account.used_credentials - {secret.hashed for secret in self._auth.secrets_of(user)}
        if has_password(hashed):
            revoked.discard(PASSWORD)
        account.password_drops += PASSWORD in revoked
        account.used_credentials -= revoked
        return bool(revoked)

    async def check(
        self,
        user: str,
        password: str,
        address: str,
        interface: ClientInterface = "Session API",
        is_proxied: bool = False,
    ) -> Credential:
        """Check a password or secret, or raise CallerError(WRONG_LOGIN_PASSWORD).

        `address` is "host:port". If the login `is_proxied`, that is the address of the proxy, not of the client.
        """
        meta = self._node.meta
        try:
            await meta.barrier(self._node.deadline(self._node.settings.read_timeout_ms))
            if user != meta.state.auth.administrator:
                await self._arrivals[interface].enter(lambda: True)
                asyncio.get_running_loop().call_soon(self._arrivals[interface].release)
            secret = matching_secret(password, meta.state.auth.secrets_of(user))
            while secret is None:  # repeated if the account changes while the password is being hashed
                hashed = meta.state.auth.password_of(user)
                await self._check(user, password, hashed, address, interface)
                if hashed is not None and hashed == meta.state.auth.password_of(user):
                    break
            if password == DEFAULT_PASSWORD and user == meta.state.auth.administrator:
                self._require_own_machine(user, address, is_proxied)
        except CallerError as error:
            self.refused += 1
            self._audit.log_login(user, address, error)
            raise
        # Nothing may be awaited from here on: a revocation reaches only the credentials that are registered.
        self.accepted += 1
        self._audit.log_login(user, address, None, secret_name=secret.name if secret else "")
        return self._register(user, secret)

    def _require_own_machine(self, user: str, address: str, is_proxied: bool) -> None:
        """Refuse a login with the default password unless the client is on this machine."""
        if is_proxied or not self._node.world.network.is_own_address(normalize_host(address.rpartition(":")[0])):
            raise CallerError(
                Status.WRONG_LOGIN_PASSWORD,
                f"{DEFAULT_PASSWORD_REFUSAL}{', without a proxy' if is_proxied else ''}."
                f" Set another one there, in iotdb sql: ALTER USER {tree_name(user)} SET PASSWORD '...'",
            )

    async def check_screen(
        self, token: str, address: str, *, is_repeated: bool
    ) -> tuple[str, Credential, SharedScreen]:
        """Check the token of a screen, and return its owner. A wrong one is throttled like an unknown user.

        Every request is checked. If it `is_repeated` on its connection, a success is neither counted nor audited.
        """
        meta = self._node.meta
        try:
            await meta.barrier(self._node.deadline(self._node.settings.read_timeout_ms))
            screen = meta.state.screens.with_token(hash_secret(token)) if token.isascii() else None
            if screen is None:
                meta.state.check_admits_writers()  # a restore may yet add the screen
                await self._refuse_token(token, address)
            if screen.is_paused:
                raise CallerError(Status.NO_PERMISSION, _PAUSED_SCREEN)
        except CallerError as error:
            self.refused += 1
            self._audit.log_login("", address, error)
            raise
        user = screen.user or meta.state.auth.administrator
        if not is_repeated:
            self.accepted += 1
            self._audit.log_login(user, address, None, screen_name=screen.name)
        account = self._account_of(user)
        credential = Credential(account, password_drops=account.password_drops)
        return user, credential, SharedScreen(screen.name, screen.charts)

    async def _refuse_token(self, token: str, address: str) -> NoReturn:
        try:
            await self._check("", token if token.isascii() else "", None, address, "HTTP")
        except CallerError as error:
            text = "the link of this screen is wrong or was revoked: ask its owner for a new one"
            raise CallerError(error.code, text) from None
        raise InvariantViolation("a password was accepted without a hash")

    def _account_of(self, user: str) -> UserAccount:
        if (account := self._accounts.get(user)) is None:
            auth = self._node.meta.state.auth
            hashed = auth.password_of(user) or ""
            account = self._accounts[user] = UserAccount(account_id(hashed), hashed, user == auth.administrator)
        return account

    def _register(self, user: str, secret: StoredSecret | None) -> Credential:
        hashed = self._node.meta.state.auth.password_of(user) or ""
        account = self._account_of(user)
        credential = secret.hashed if secret else PASSWORD
        account.used_credentials.add(credential)
        if self._history is not None:
            self._history.record(user, hashed, credential)
        if secret is not None:
            return Credential(account, secret.hashed)
        return Credential(account, password_hashes=(hashed,), password_drops=account.password_drops)

    async def _check(
        self, user: str, password: str, hashed: str | None, address: str, interface: ClientInterface
    ) -> None:
        # unknown users share one entry, to bound memory
        origin = ("" if hashed is None else user, client_host(address))
        attempts = self._attempts.get(origin)
        if attempts is None:
            if hashed is not None and self._passwords.is_verified(password, hashed):
                return
            attempts = self._track(origin)
        attempts.pending += 1
        try:
            await self._check_throttled(attempts, hashed, password, origin, interface)
        finally:
            attempts.pending -= 1
            if not attempts.pending and not attempts.failed and self._attempts.get(origin) is attempts:
                del self._attempts[origin]

    async def _check_throttled(
        self, attempts: _Attempts, hashed: str | None, password: str, origin: _UserAndHost, interface: ClientInterface
    ) -> None:
        """Check a password after waiting in the login queue. If it is wrong, raise after a delay."""
        fingerprint = self._passwords.fingerprint(password[: PASSWORD_CHARS_MAX + 1], hashed or "")

        def is_guess() -> bool:
            return fingerprint not in attempts.wrong_fingerprints and not (
                hashed and self._passwords.is_verified(password, hashed)
            )

        try:
            async with asyncio.timeout(LOGIN_WAIT_MS_MAX / 1000):
                has_permit = await attempts.queue.enter(is_guess)
        except TimeoutError:
            text = f"too many failed logins for this user from {origin[1]}: try again later"
            raise CallerError(Status.WRONG_LOGIN_PASSWORD, text) from None
        held_s = 0.0
        try:
            if (
                hashed is not None
                and fingerprint not in attempts.wrong_fingerprints
                and await self._verify(password, hashed, origin, interface)
            ):
                return
            pause_s = self._record_failure(attempts, origin) / 1000
            if fingerprint not in attempts.wrong_fingerprints:
                attempts.wrong_fingerprints = (fingerprint, *attempts.wrong_fingerprints)[:WRONG_PASSWORDS_KEPT]
                held_s = pause_s
        finally:  # hold the permit even if the client disconnects without waiting for the response
            if has_permit:
                asyncio.get_running_loop().call_later(held_s, attempts.queue.release)
        await asyncio.sleep(pause_s)
        raise CallerError(Status.WRONG_LOGIN_PASSWORD, "Authentication failed.")

    async def _verify(self, password: str, hashed: str, origin: _UserAndHost, interface: ClientInterface) -> bool:
        if (is_correct := self._passwords.cached_result(password, hashed)) is not None:
            return is_correct
        user, host = origin
        async with self.hashing.turn(*login_groups(self._node.meta.state.auth, user, interface, host)):
            if (is_correct := self._passwords.cached_result(password, hashed)) is not None:
                return is_correct  # a login that was ahead in the queue had the same password
            return await self._node.world.workers.run(self._passwords.verify, password, hashed, pool=Pool.PASSWORD)

    def _track(self, origin: _UserAndHost) -> _Attempts:
        """Start tracking the attempts of a user and address, evicting expired or excess entries."""
        now_ms = self._node.world.clock.monotonic_ms()
        while self._attempts:
            oldest, attempts = next(iter(self._attempts.items()))
            expired = not attempts.pending and now_ms - attempts.failed_ms > FAILED_LOGINS_FORGOTTEN_MS
            if not expired and len(self._attempts) < FAILED_LOGINS_TRACKED_MAX:
                break
            del self._attempts[oldest]
        new_attempts = self._attempts[origin] = _Attempts()
        return new_attempts

    def _record_failure(self, attempts: _Attempts, origin: _UserAndHost) -> float:
        """Count a failed login, and return the delay of its response in ms."""
        now_ms = self._node.world.clock.monotonic_ms()
        if now_ms - attempts.failed_ms > FAILED_LOGINS_FORGOTTEN_MS:
            attempts.failed = 0
        attempts.failed += 1
        attempts.failed_ms = now_ms
        if self._attempts.pop(origin, None) is not None:
            self._attempts[origin] = attempts
        if attempts.failed > FAILED_LOGINS_FREE and attempts.failed.bit_count() == 1:  # only at powers of two
            logger.warning("%d failed logins of %s from %s", attempts.failed, origin[0] or "unknown users", origin[1])
        return attempts.pause_ms()
