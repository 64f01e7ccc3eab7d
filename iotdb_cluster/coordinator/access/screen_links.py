"""Ends the links of a user's screens when another account resets or drops that user's password."""

from __future__ import annotations

from collections.abc import Collection

from iotdb_cluster.cluster.replicas import NodeContext
from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.screens import Screen
from iotdb_cluster.common.wording import count_of
from iotdb_cluster.meta import commands
from iotdb_cluster.rpc.handler import Completion, Session


async def revoke_link(node: NodeContext, screen: Screen) -> None:
    """Revoke the link of a screen. It may have been dropped meanwhile."""
    try:
        command = commands.SetScreenToken(screen.user, screen.account, screen.name, "", 0)
        await node.meta.propose(command, node.write_deadline())
    except CallerError:
        if node.meta.state.screens.with_token(screen.token_hash) is not None:
            raise


async def revoke_links_after_reset(node: NodeContext, session: Session, users: Collection[str]) -> Completion | None:
    """Revoke the links of the users, other than the session's own, whose passwords have just been replaced.

    Whoever had the old password may have made them. SHARE SCREEN checks the password again after it has stored a
    link, so one that is stored after this listing is never returned.
    """
    others = set(users) - {session.user}
    if not others:
        return None
    try:
        await node.meta.barrier(node.write_deadline())
        shared = [screen for screen in node.meta.state.screens.all() if screen.token_hash and screen.user in others]
        if not shared:
            return None
        for screen in shared:
            await revoke_link(node, screen)
        await node.meta.settle(node.write_deadline())
    except CallerError as error:
        text = "the password was changed, but links of screens may still work: run the statement again"
        raise CallerError(error.code, f"{text} ({error.message})") from None
    return Completion(f"Revoked the link of {count_of(len(shared), 'screens')}: SHARE SCREEN returns a new one.")
