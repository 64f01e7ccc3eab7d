"""The records of links and sites: the chain of connections, breaks, held deletes, and their limits."""

from __future__ import annotations

from random import Random

import pytest
from msgspec.structs import replace

from iotdb_cluster.common.errors import CallerError
from iotdb_cluster.common.limits import INT64_MIN
from iotdb_cluster.common.link_records import Connection, Link, LinkedTable, LinkOptions, Site, SiteReport, SiteTable
from iotdb_cluster.common.value_types import ClientType
from iotdb_cluster.meta import MetaState, commands
from iotdb_cluster.meta.levels import LEVEL
from iotdb_cluster.meta.links import DROPPED_TABLES_MAX, GAPS_MAX, LINKS_MAX, linked_tables
from iotdb_cluster.tables import changes
from iotdb_cluster.tables.catalog import Category, TableColumn
from tests.support.meta_model import address, apply, bootstrap

FLOW = TableColumn("flow", ClientType.DOUBLE, Category.FIELD)
LINK = Link("center", "plant", None, "https://center", "gateway", "secret")
DAILY_LIMIT = 100


def change(state: MetaState, *catalog_changes: changes.AnyChange) -> None:
    for item in catalog_changes:
        assert apply(state, commands.ChangeTables.of(item)) == {}


def create_table(state: MetaState, name: str) -> int:
    change(state, changes.CreateTable("plant", name, (FLOW,)))
    return state.tables.get("plant", name).id


def new_state() -> MetaState:
    """Return a state with the table plant.pumps, which is linked, and to which the site north sends."""
    state = MetaState()
    state.apply(1, bootstrap(level=LEVEL, replication=3)).unwrap()
    for node in (1, 2, 3):
        apply(state, commands.RegisterNode(node, 70 + node, 1, address(node), LEVEL))
    apply(state, commands.CreateUser("gateway", "hash"))
    apply(state, commands.CreateSite(Site("north", "gateway", "plant", deletes_per_day=DAILY_LIMIT), False))
    create_table(state, "pumps")
    apply(state, commands.CreateLink(LINK, False))
    return state


@pytest.fixture
def state() -> MetaState:
    return new_state()


@pytest.fixture
def center(state: MetaState) -> MetaState:
    """A state in which the site has the connection "a", and has declared its table."""
    apply(state, commands.AcceptConnection("north", "edge", None, "a"))
    apply(state, commands.RecordSiteSource("north", "a", "pumps", "first", False, 1_000))
    return state


def link_of(edge: MetaState) -> Link:
    return edge.links.named("center")


def pumps_of(center: MetaState) -> SiteTable:
    return center.sites.named("north").table("pumps")


def copy_of(state: MetaState) -> MetaState:
    return MetaState.load(state.dump())


def offer(edge: MetaState, token: str) -> commands.AcceptConnection:
    apply(edge, commands.OfferConnection(link_of(edge).id, token))
    link = link_of(edge)
    return commands.AcceptConnection("north", link.identity, link.accepted, link.offered)


def connect(edge: MetaState, center: MetaState, token: str) -> bool:
    if not apply(center, offer(edge, token)):
        return False
    return apply(edge, commands.ConfirmConnection(link_of(edge).id, center.sites.named("north").connection))


# --- connections ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("seed", range(5))
def test_edge_always_reconnects_despite_lost_responses_and_delayed_requests(seed: int) -> None:
    random = Random(seed)
    edge = new_state()
    center = new_state()
    sent: list[commands.AcceptConnection] = []
    confirmed = 0
    for step in range(60):
        sent.append(offer(edge, f"token {step}"))
        for request in random.sample(sent, min(3, len(sent))):
            is_current = request.token in (link_of(edge).offered, getattr(link_of(edge).accepted, "token", ""))
            before = center.sites.dump()
            if not apply(center, request) or not is_current:
                assert center.sites.dump() == before
        if random.random() < 0.6:
            assert connect(edge, center, "unused")
            confirmed += 1
            assert link_of(edge).accepted.number == confirmed
    assert center.sites.named("north").history == link_of(edge).identity == "token 0"


def test_rolled_back_or_cloned_edge_is_refused_until_it_is_resumed_as_a_new_one(state: MetaState) -> None:
    edge = new_state()
    assert connect(edge, state, "a")
    clone = copy_of(edge)
    assert connect(edge, state, "b")
    assert not connect(clone, state, "c")
    apply(clone, commands.RetireIdentity(link_of(clone).id, "an earlier token", "behind"))
    assert link_of(clone).pause is None
    apply(clone, commands.RetireIdentity(link_of(clone).id, "c", "behind"))
    assert (link_of(clone).pause, link_of(clone).identity) == ("behind", "")
    assert not connect(clone, state, "d")
    apply(state, commands.AcceptNewEdge("north"))
    assert not apply(state, commands.AcceptConnection("north", "a", None, "a"))  # a former identity stays refused
    assert connect(clone, state, "d")
    site = state.sites.named("north")
    assert (site.identity, site.former_identities, site.history) == ("d", ("a",), "a")
    assert not connect(edge, state, "e")
    assert not apply(state, commands.AcceptConnection("north", "a", None, "a"))  # its first request, delayed


def test_rolled_back_or_restored_center_gets_a_new_history(state: MetaState) -> None:
    edge = new_state()
    assert connect(edge, state, "a")
    older = copy_of(state)
    assert connect(edge, state, "b")
    assert connect(edge, older, "c")
    assert (older.sites.named("north").history, link_of(edge).accepted) == ("c", Connection(3, "c"))
    older.sites.break_histories()
    assert connect(edge, older, "d")
    assert (older.sites.named("north").history, link_of(edge).accepted) == ("d", Connection(4, "d"))


def test_replaced_connection_changes_nothing(center: MetaState) -> None:
    apply(center, commands.AcceptConnection("north", "edge", Connection(1, "a"), "b"))
    before = center.sites.dump()
    assert not apply(center, commands.RecordSiteSource("north", "a", "pumps", "second", True, 2_000))
    assert not apply(center, commands.ChargeDeletes("north", "a", "pumps", 1, 1, 5, INT64_MIN, 1))
    assert not apply(center, commands.RecordSiteContact("north", "a", 5, SiteReport()))
    assert center.sites.dump() == before


# --- breaks -----------------------------------------------------------------------------------------------------------


def test_new_source_moves_the_horizon_but_never_back(center: MetaState) -> None:
    horizons = []
    for source, now in ("first", 2_000), ("second", 3_000), ("second", 4_000), ("third", 2_500):
        apply(center, commands.RecordSiteSource("north", "a", "pumps", source, True, now))
        horizons.append(pumps_of(center).horizon)
    assert horizons == [INT64_MIN, 3_000, 3_000, 3_000]


@pytest.mark.parametrize(
    "removal",
    [
        changes.DropTable("plant", table="pumps"),
        changes.RenameTable("plant", table="pumps", new_name="old"),
        changes.DropDatabase("plant"),
    ],
)
def test_record_ends_with_its_table_and_restored_rows_are_protected(
    center: MetaState, removal: changes.AnyChange
) -> None:
    change(center, removal)
    assert center.sites.named("north").tables == ()
    change(center, changes.CreateDatabase("plant", if_not_exists=True))
    create_table(center, "pumps")
    assert not charge(center, 1)
    apply(center, commands.RecordSiteSource("north", "a", "pumps", "first", True, 2_000))
    assert pumps_of(center).horizon == 2_000


def test_accepted_loss_breaks_the_histories_of_both_ends(center: MetaState) -> None:
    assert connect(center, new_state(), "b")
    dead = [replica.id for replica in center.group(1).replicas[:2]]
    apply(center, commands.ForceGroup(1, 2, dead, True))
    assert center.losses
    assert (link_of(center).identity, link_of(center).accepted) == ("", None)
    assert (center.sites.named("north").connection, center.sites.named("north").history) == (None, "")


# --- deletes ----------------------------------------------------------------------------------------------------------


def charge(center: MetaState, rows: int, announced: int = 0, day: int = 1, horizon: int = INT64_MIN) -> bool:
    return apply(center, commands.ChargeDeletes("north", "a", "pumps", rows, announced, 9_000, horizon, day))


def test_deletes_are_limited_per_day_and_counted_before_the_first_is_allowed(center: MetaState) -> None:
    assert [charge(center, 60), charge(center, 40), charge(center, DAILY_LIMIT, day=2)] == [True, True, True]
    assert not charge(center, 1, day=1)  # a clock that goes back starts no new day
    apply(center, commands.DecideDeletes("north", True, 2_000))
    assert charge(center, 1, day=2)
    assert not charge(center, 10, announced=DAILY_LIMIT + 1, day=3)
    assert (pumps_of(center).held, pumps_of(center).removed) == (DAILY_LIMIT + 1, 0)


def test_held_deletes_wait_for_a_decision_also_on_the_next_day(center: MetaState) -> None:
    assert charge(center, 60)
    assert not charge(center, 50)
    assert not charge(center, 50, day=2)
    assert apply(center, commands.DecideDeletes("north", True, 2_000)) == 50
    assert charge(center, 50, day=2)
    with pytest.raises(CallerError, match="no held deletes"):
        apply(center, commands.DecideDeletes("north", True, 2_000))


def test_approval_covers_only_the_rows_that_were_held(center: MetaState) -> None:
    assert not charge(center, 300, announced=500)
    apply(center, commands.DecideDeletes("north", True, 2_000))
    assert not charge(copy_of(center), 300, announced=500 + DAILY_LIMIT + 1)
    assert charge(center, 300, announced=500)
    assert charge(center, 200)
    assert not charge(center, DAILY_LIMIT + 1)


def test_rejection_protects_the_held_rows_even_in_the_future(center: MetaState) -> None:
    assert not charge(center, 500)
    assert apply(center, commands.DecideDeletes("north", False, 2_000)) == 500
    assert (pumps_of(center).horizon, pumps_of(center).held) == (9_001, 0)
    assert not charge(center, 1)  # counted before the break
    assert charge(center, 1, horizon=9_001)


def test_break_ends_an_approval(center: MetaState) -> None:
    assert not charge(center, 500)
    apply(center, commands.DecideDeletes("north", True, 2_000))
    apply(center, commands.RecordSiteSource("north", "a", "pumps", "second", True, 3_000))
    assert not charge(center, 500, horizon=3_000)


# --- definitions ------------------------------------------------------------------------------------------------------


def test_site_has_its_own_account_and_the_tag_of_its_database(state: MetaState) -> None:
    apply(state, commands.CreateUser("other", "hash"))
    for site, message in (
        (Site("south", "gateway", "fleet"), "belongs to the site 'north'"),
        (Site("south", "other", "plant", "ship"), "have the tag 'site'"),
    ):
        with pytest.raises(CallerError, match=message):
            apply(state, commands.CreateSite(site, False))
    assert state.tables.database("fleet") is None
    apply(state, commands.DropUser("gateway"))
    apply(state, commands.CreateUser("gateway", "hash"))
    assert state.sites.of_user("gateway") is None


def test_links_are_limited_and_have_distinct_logins(state: MetaState) -> None:
    for number in range(1, LINKS_MAX):
        apply(state, commands.CreateLink(replace(LINK, name=f"l{number}", url=f"https://c{number}"), False))
    with pytest.raises(CallerError, match="the limit of"):
        apply(state, commands.CreateLink(replace(LINK, name="more", url="https://more"), False))
    with pytest.raises(CallerError, match="already sends as gateway"):
        apply(state, commands.AlterLink("l1", LINK.url, "secret", None))


def test_selected_table_stays_linked_when_it_is_renamed(state: MetaState) -> None:
    valves = create_table(state, "valves")
    apply(state, commands.CreateLink(replace(LINK, name="some", user="other", selected=("valves",)), False))
    apply(state, commands.RecordLinkedTable(state.applied, LinkedTable(valves, "valves")))
    change(state, changes.RenameTable("plant", table="valves", new_name="taps"))
    assert [table.name for table in linked_tables(state.tables, state.links.named("some"))] == ["taps"]


def test_records_of_dropped_tables_and_gaps_are_bounded(state: MetaState) -> None:
    link_id = link_of(state).id
    for number in range(2 * DROPPED_TABLES_MAX):
        table_id = create_table(state, f"t{number}")
        apply(state, commands.RecordLinkedTable(link_id, LinkedTable(table_id, f"t{number}")))
        apply(state, commands.RecordLinkGap(link_id, table_id, tuple((time, time) for time in range(0, 999, 3))))
        change(state, changes.DropTable("plant", table=f"t{number}"))
    link = link_of(state)
    assert len(link.tables) == len(link.gaps) == DROPPED_TABLES_MAX + 1
    assert {(len(ranges), ranges[0][0], ranges[-1][1]) for _, ranges in link.gaps} == {(GAPS_MAX, 0, 996)}


def test_link_of_a_backup_needs_its_passwords_before_it_resumes(state: MetaState) -> None:
    apply(state, commands.AlterLink("center", None, None, LinkOptions(proxy="http://gw:secret@proxy")))
    state.reconcile_backup(copy_of(state))
    assert b"secret" not in state.dump()
    assert "ALTER LINK center SET (proxy='...') PASSWORD '...'" in link_of(state).pause
    with pytest.raises(CallerError, match="has no password"):
        apply(state, commands.PauseLink("center", None))
