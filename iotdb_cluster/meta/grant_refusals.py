"""The errors of statements on whose grants other grants or alerts depend."""

from __future__ import annotations

from collections.abc import Sequence

from iotdb_cluster.auth.grantors import Grant, Holder, PathGrant
from iotdb_cluster.auth.tag_conditions import condition_text
from iotdb_cluster.common.errors import CallerError, Status
from iotdb_cluster.common.sql_names import sql_name, tree_name
from iotdb_cluster.meta.grant_draft import Dependent
from iotdb_cluster.meta.receivers import Notification

LISTED_MAX = 20
CONDITION_CHARS_MAX = 100


def refusal(text: str) -> CallerError:
    return CallerError(Status.QUERY_PROCESS_ERROR, text)


def holder_text(holder: Holder) -> str:
    return f"{'role' if holder[0] else 'user'} {tree_name(holder[1])}"


def privilege_text(grant: Grant) -> str:
    """Return a privilege and its scope, quoted as in a statement. A path is stored with its quotes."""
    return f"{grant.privilege} ON {grant.scope if isinstance(grant, PathGrant) else grant.scope.sql_name}"


def grant_text(holder: Holder, grant: Grant, grantor: str) -> str:
    condition = "" if isinstance(grant, PathGrant) else condition_text(grant.condition)
    where = condition and f" WHERE {condition[:CONDITION_CHARS_MAX]}{'...' * (len(condition) > CONDITION_CHARS_MAX)}"
    return f"{privilege_text(grant)}{where} from {tree_name(grantor)} to {holder_text(holder)}"


def listing(items: Sequence[str], count: int) -> str:
    """Join the first few of `count` items."""
    return "; ".join(items[:LISTED_MAX]) + (f"; and {count - LISTED_MAX:,} more" if count > LISTED_MAX else "")


def has_dependents(
    dependents: Sequence[Dependent], notifications: Sequence[Notification], *, shows_names: bool
) -> CallerError:
    """Return the error that lists what depends on a grant. Names and conditions can reveal other customers."""
    items = [
        grant_text(passed.holder, lost, passed.grantor) if shows_names else f"a grant of {lost.privilege}"
        for passed, _, lost in dependents[:LISTED_MAX]
    ]
    items += [
        f"NOTIFY {sql_name(receiver)} of the alert {sql_name(alert.database, alert.name)}"
        if shows_names
        else "a receiver of an alert"
        for alert, receiver in notifications[:LISTED_MAX]
    ]
    listed = listing(items, len(dependents) + len(notifications))
    return refusal(
        f"Dependent privileges exist: {listed}. End the statement with CASCADE to remove them too, "
        "or with KEEP GRANTS to keep them"
    )


def cannot_keep() -> CallerError:
    text = (
        "KEEP GRANTS makes you the grantor of the dependent privileges, so you need them WITH GRANT OPTION: "
        "use CASCADE, or ask the administrator"
    )
    return CallerError(Status.NO_PERMISSION, f"No permissions for this operation: {text}")
