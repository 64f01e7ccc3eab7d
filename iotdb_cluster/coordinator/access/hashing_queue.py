"""Decides whose password is hashed next, so that people do not wait behind a fleet that reconnects."""

from __future__ import annotations

import asyncio
from collections import OrderedDict
from collections.abc import AsyncIterator, Hashable, Sequence
from contextlib import asynccontextmanager

from iotdb_cluster.auth import AuthState, GroupedPrivilege
from iotdb_cluster.auth.table_privileges import TablePrivilege
from iotdb_cluster.rpc.client_records import ClientInterface

type _Groups = OrderedDict[Hashable, "_Groups"]  # in the order of their turns; the innermost keys are waiters


class HashingQueue:
    """A semaphore whose waiters are in nested groups. At each level, the groups take turns whatever their sizes.

    The connection limits of the ports bound the number of waiters.
    """

    def __init__(self, permits: int) -> None:
        self._free = permits
        self._groups: _Groups = OrderedDict()

    @asynccontextmanager
    async def turn(self, *groups: Hashable) -> AsyncIterator[None]:
        """Hold a permit during the block. `groups` are those of the caller, the outermost first."""
        if self._free:
            self._free -= 1
        else:
            await self._wait(groups)
        try:
            yield
        finally:
            self._release()

    async def _wait(self, groups: Sequence[Hashable]) -> None:
        granted: asyncio.Future[None] = asyncio.get_running_loop().create_future()
        path = (*groups, granted)
        level = self._groups
        for key in path:
            level = level.setdefault(key, OrderedDict())
        try:
            await granted
        except asyncio.CancelledError:
            if granted.cancelled():
                _remove(self._groups, path)
            else:
                self._release()
            raise

    def _release(self) -> None:
        while level := self._groups:
            path = []
            while level:
                path.append(key := next(iter(level)))
                level.move_to_end(key)
                level = level[key]
            _remove(self._groups, path)
            if isinstance(waiter := path[-1], asyncio.Future) and not waiter.cancelled():
                waiter.set_result(None)
                return
        self._free += 1


def _remove(groups: _Groups, path: Sequence[Hashable]) -> None:
    """Remove a waiter if it is still there, and the groups that this leaves empty."""
    if path and path[0] in groups:
        _remove(groups[path[0]], path[1:])
        if not groups[path[0]]:
            del groups[path[0]]


def login_groups(auth: AuthState, user: str, interface: ClientInterface, host: str) -> tuple[Hashable, ...]:
    """Return the groups of a login. Nothing marks a device, but a person usually differs from a fleet in one."""
    roles = () if auth.password_of(user) is None else tuple(auth.roles_of(user))
    return _kind_of(auth, user), interface, roles, host


def _kind_of(auth: AuthState, user: str) -> str:
    if user == auth.administrator:
        return "administrator"
    if auth.permits(user, "CREATE_USER") or auth.granted_patterns(user, GroupedPrivilege.MAINTAIN):
        return "operator"
    granted = {privilege for _, grants in auth.table_grants(user) for _, privilege, _ in grants.rows()}
    granted.update(grant.privilege for grants in auth.tag_grants(user).values() for grant in grants.options)
    writes_tree = auth.granted_patterns(user, GroupedPrivilege.WRITE_DATA)  # which includes reading
    reads_tree = not writes_tree and auth.readable(user, schema=False) != ()
    return "reader" if reads_tree or TablePrivilege.SELECT in granted else "sender"
