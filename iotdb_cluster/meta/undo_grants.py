"""Saves the passed-on grants and the receivers that end with a user or role, and brings back those that may return.

A grant between two dropped accounts waits in the undo record of one of them, so both orders of UNDO restore it.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import structs

from iotdb_cluster.auth import AuthState
from iotdb_cluster.auth.grantors import Grant, PassedGrant, dump_grant, load_grant
from iotdb_cluster.auth.tag_grants import TagGrant, TagGrants
from iotdb_cluster.meta import tag_grants
from iotdb_cluster.meta.grant_changes import GrantChange, Handover
from iotdb_cluster.meta.grant_draft import ALL_PRIVILEGES, GrantDraft
from iotdb_cluster.meta.grant_refusals import LISTED_MAX, grant_text, listing
from iotdb_cluster.meta.mqtt_records import account_of
from iotdb_cluster.meta.undo_log import UndoableState
from iotdb_cluster.meta.undo_records import DroppedAccount, DroppedTables, EndedGrant, EndedNotification
from iotdb_cluster.tables.catalog import Table


def _passed(ended: EndedGrant) -> PassedGrant:
    return PassedGrant(ended.holder, load_grant(ended.grant), ended.grantor, ended.option)


def _changed(ended: EndedGrant, change: Callable[[TagGrants], TagGrants]) -> EndedGrant:
    grant: Grant = load_grant(ended.grant)
    if not isinstance(grant, TagGrant) or not grant.condition:
        return ended
    (after,) = change(TagGrants([(grant, False)])).options
    return structs.replace(ended, grant=dump_grant(after))


# --- dropping ---------------------------------------------------------------------------------------------------------


def with_ended_grants(state: UndoableState, account: DroppedAccount, change: GrantChange) -> DroppedAccount:
    """Add what an account that is about to be dropped has received, and what its drop ends or hands over."""
    auth, holder = state.auth, (account.is_role, account.name)
    ended = [
        EndedGrant(
            passed.holder,
            "" if passed.holder[0] else account_of(auth, passed.holder[1]) or "",
            dump_grant(passed.grant),
            passed.grantor,
            account_of(auth, passed.grantor) or "",
            passed.option,
            heir,
            earlier_option,
        )
        for passed, heir, earlier_option in (*map(Handover, auth.grantors.held_by(holder)), *change.handovers)
    ]
    if account.is_role:  # `forget_role` removes these from the other records
        for record, other in state.undo.with_subject(DroppedAccount):
            if (other.is_role, other.name) != holder:
                ended += [structs.replace(item, ended_by=record.id) for item in other.grants if item.holder == holder]
    notifications = tuple(
        EndedNotification(alert.database, alert.id, alert.derivation.revision, receiver)
        for alert, receiver in change.notifications
        if alert.derivation is not None
    )
    receivers = tuple(state.receivers.granted_to(holder))
    return structs.replace(account, grants=tuple(ended), receivers=receivers, notifications=notifications)


def forget_role(state: UndoableState, role: str) -> None:
    """Keep the waiting grants of a dropped role from reaching a later one of its name. A role has no account id."""
    for record, account in state.undo.with_subject(DroppedAccount):
        kept = tuple(item for item in account.grants if item.holder != (True, role))
        if kept != account.grants and (account.is_role, account.name) != (True, role):
            state.undo.change(record, subject=structs.replace(account, grants=kept))


def forget_receiver(state: UndoableState, name: str) -> None:
    """Keep the grants and the dropped alerts of a dropped receiver from applying to a later one of its name."""
    for record, dropped in state.undo.with_subject(DroppedTables):
        needing = dict(dropped.receivers_needing_grant)
        for table in dropped.tables:
            if table.alert is not None and name in table.alert.receivers and name not in needing.get(table.name, ()):
                needing[table.name] = *needing.get(table.name, ()), name
        if needing != dropped.receivers_needing_grant:
            state.undo.change(record, subject=structs.replace(dropped, receivers_needing_grant=needing))
    for record, account in state.undo.with_subject(DroppedAccount):
        if name in account.receivers:
            receivers = tuple(receiver for receiver in account.receivers if receiver != name)
            notifications = tuple(item for item in account.notifications if item.receiver != name)
            state.undo.change(
                record, subject=structs.replace(account, receivers=receivers, notifications=notifications)
            )


def follow_renamed_tags(state: UndoableState, earlier_tables: Sequence[Table]) -> None:
    """Keep the waiting grants on the same devices."""
    for renaming in tag_grants.renamings(state.tables, earlier_tables):
        for record, account in state.undo.with_subject(DroppedAccount):
            if account.grants:
                grants = tuple(_changed(item, renaming.apply) for item in account.grants)
                state.undo.change(record, subject=structs.replace(account, grants=grants))


# --- undoing ----------------------------------------------------------------------------------------------------------


def revive_grants(state: UndoableState, account: DroppedAccount) -> str:
    """Restore the passed-on grants of an account that is back. Return a sentence about those that lack support."""
    auth, holder = state.auth, (account.is_role, account.name)
    present, absent = _divide_by_presence(state, account)
    draft = GrantDraft(auth, state.tables)
    for passed in auth.grantors.held_by(holder):
        draft.remove(passed)
    returning = {_passed(item): item for item in present if item.heir is None}
    unsupported = draft.unsupported(list(returning))
    refused = {dependent.passed: dependent.supported for dependent in unsupported}
    for passed in returning:
        for part in refused.get(passed, [passed.grant]):
            draft.add(passed._replace(grant=part))
    draft.commit()
    kept = [item for item in present if item.heir is not None]
    is_handed_back = _hand_back(state, kept)

    # What the account had received from a dropped user may be the support of the grants that it had passed on.
    not_received = [(item, record) for item, record in absent if item.heir is None and item.holder == holder]
    left = [structs.replace(returning[passed], grant=dump_grant(part)) for passed, _, part in unsupported]
    if (awaited := next((record for _, record in not_received if record), None)) is not None:
        absent += [(item, awaited) for item in (left if is_handed_back else left + kept)]
    for record, waiting in state.undo.with_subject(DroppedAccount):
        if added := [item for item, record_id in absent if record_id == record.id]:
            state.undo.change(record, subject=structs.replace(waiting, grants=(*waiting.grants, *added)))

    lost = [*(item for item, _ in not_received), *left]
    listed = listing([grant_text(*_passed(item)[:3]) for item in lost[:LISTED_MAX]], len(lost))
    return listed and f"These grants are not back, because their grantor is dropped or lacks the option: {listed}."


def _divide_by_presence(
    state: UndoableState, account: DroppedAccount
) -> tuple[list[EndedGrant], list[tuple[EndedGrant, int]]]:
    """Return the grants that can return now, and the others with the id of the record that they wait for, or 0."""
    if not account.grants:
        return [], []
    table_ids = tag_grants.known_table_ids(state.tables)
    records = {
        (other.name, account_of(AuthState.load(other.saved), other.name)): record.id
        for record, other in state.undo.with_subject(DroppedAccount)
        if not other.is_role
    }
    present, absent = [], []
    for saved in account.grants:
        item = structs.replace(_changed(saved, lambda grants: grants.with_only_tables(table_ids)), ended_by=0)
        users = [(item.grantor, item.grantor_account)]
        users += [] if item.holder[0] else [(item.holder[1], item.holder_account)]
        missing = [(name, identity) for name, identity in users if account_of(state.auth, name) != identity]
        cause = state.undo.by_id(saved.ended_by)
        if saved.ended_by and (cause is None or isinstance(cause.subject, DroppedAccount)):
            absent.append((item, saved.ended_by))
        elif missing:
            absent.append((item, records.get(missing[0], 0)))
        else:
            present.append(item)
    return present, absent


def _hand_back(state: UndoableState, kept: Sequence[EndedGrant]) -> bool:
    """Return the grants that KEEP GRANTS has handed over to their grantors, if all of them can support that."""
    draft = GrantDraft(state.auth, state.tables)
    grantors: set[str] = set()
    for item in reversed(kept):
        passed = _passed(item)
        sources = dict(draft.sources(passed.holder, passed.grant))
        if item.heir is None or (option := sources.pop(item.heir, None)) is None:  # it has been revoked since
            continue
        if item.earlier_option is not None:
            sources[item.heir] = option and item.earlier_option
        draft.put(passed.holder, passed.grant, sources)
        draft.add(passed._replace(option=option and passed.option))
        grantors.update(draft.grantors_among(passed.holder), [item.grantor])
    if draft.dependents(grantors, ALL_PRIVILEGES):
        return False
    draft.commit()
    return True


def revive_receivers(state: UndoableState, account: DroppedAccount) -> None:
    """Grant an account its receivers again, and add them to the alerts that have not been replaced since."""
    for name in account.receivers:
        state.receivers.set_granted(name, (account.is_role, account.name), True)
    for item in account.notifications:
        alert = state.tables.by_id(item.database, item.alert_id)
        if alert is not None and alert.derivation is not None and alert.derivation.revision == item.revision:
            state.tables.set_notified(alert, item.receiver, is_notified=True)
