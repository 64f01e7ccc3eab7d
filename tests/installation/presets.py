"""The choices from which a seed draws its clusters, and presets that concentrate on one subject."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from tests.installation.alerts import ON_SILENCE, ON_VALUES
from tests.installation.times import HOUR, WEEK

Choices = Mapping[str, Sequence[Any]]  # a repeated value is more likely
CENTER_PARTITION_MS = 5 * HOUR

# Many small shards, flushes and scrubs are what makes a run costly, so few seeds have all of them.
EDGE_SETTINGS: Choices = {
    "partition_interval_ms": (HOUR, 3 * HOUR, WEEK, WEEK),
    "partition_shards": (1, 1, 1, 1, 2, 3),
    "shard_min_devices": (1, 1, 5),
    "shared_shards_min": (0, 0, 2),
    "memtable_flush_bytes": (4_096, 65_536, 65_536),
    "log_entries_max": (8, 20, 10_000, 10_000),
    "cleanup_interval_ms": (200, 1_000, 10_000, 10_000, 10_000),
    "scrub_interval_ms": (4_000, WEEK, WEEK),
}
CHOICES: Choices = {
    **EDGE_SETTINGS,
    "nodes": (1, 1, 1, 1, 2, 3, 3, 3),
    "replicas_of_two_nodes": (1, 2),
    "precision": ("ms", "ms", "ms", "ms", "us", "ns"),
    "center_nodes": (1, 1, 1, 1, 1, 1, 1, 3),
    "center_precision": ("ms", "ms", "us", "ns"),  # unless that of the edge is finer
    "holds_deletes": (False, False, True),
    "round_trip_ms": (2, 2, 20, 200),
    "has_small_groups": (False, False, False, True),
    "has_tiny_views": (False,),
    "has_alerts": (False,),  # a plan with a step on alerts has them anyway
    "alerts": ((ON_VALUES,), (ON_VALUES,), (ON_SILENCE,), (ON_VALUES, ON_SILENCE)),
    "has_tiny_shard_caches": (False, True, True, True),  # otherwise a run has too few shards to pack any
    "changed_thresholds": (0.0, 0.05, 0.05, 0.1, 0.2, 0.6),
}


class Preset(NamedTuple):
    """Some of the steps, and other choices. New steps do not change the plans of its seeds."""

    leading: str  # each round has one of these
    others: str
    choices: Choices

    @property
    def steps(self) -> list[str]:
        return f"{self.leading} {self.others}".split()


PRESETS = {
    "links": Preset(
        "load_at_center cut_line disturb_requests crash_center",
        """update delete_range delete_by_value delete_device set_attribute overwrite rename_column widen shorten_ttl
        change_side_table expire_side_table recreate_side_table verify_link crash resize resize_center back_up
        restore_cluster roll_back_edge replace_edge restore_center roll_back_center""",
        {"nodes": (1, 1, 1, 1, 1, 1, 2, 3)},
    ),
    "outages": Preset(
        "outage replace_node lose_files roll_back_disk",
        """flip_bits fill_disk move_slot merge_one_node update delete_range overwrite shorten_ttl change_side_table
        recreate_side_table""",
        {"nodes": (3,), "center_nodes": (1,), "log_entries_max": (8,)},
    ),
    "mistakes": Preset(
        "mistype_ttl mistype_side_ttl outlast_grace step_all_clocks step_one_clock",
        "crash blackout flush backfill",
        {"center_nodes": (1,)},
    ),
    "views": Preset(
        "overwrite backfill update delete_range delete_by_value delete_device set_attribute restore_cluster",
        "recompute_view replace_views redraw_view purge mistype_ttl shorten_ttl widen crash move_slot resize back_up",
        {"has_tiny_views": (True,), "center_nodes": (1,)},
    ),
    "definitions": Preset(
        "rename_column rename_table widen replace_account grant_late grant_visitor mistype_rule send_new_field",
        """add_and_drop_column change_defaults change_grant replace_views rotate_secrets update forge read
        crash merge""",
        {"center_nodes": (1,)},
    ),
    "undo": Preset(
        "undo_correction undo_drop undo_account undo_in_tree undo_in_any_order lose_undo_for_space",
        """backfill read flush merge merge_one_node crash blackout power_cut isolate outage flip_bits resize
        replace_node move_slot cut_line rename_column widen redraw_view""",
        {"center_nodes": (1,)},
    ),
    "restores": Preset(
        "restore_copy drop_and_restore_table restore_cluster shorten_ttl",
        "delete_range backfill flush resize crash blackout power_cut isolate outage lose_files",
        {"center_nodes": (1,)},
    ),
    "alerts": Preset(
        """replace_alert exempt_devices fail_receiver backfill overwrite update delete_range delete_by_value
        undo_drop step_all_clocks drop_and_restore_table restore_cluster roll_back_edge""",
        """delete_device set_attribute rename_column rename_table widen change_grant shorten_ttl mistype_ttl
        undo_correction crash blackout power_cut isolate move_slot read_only back_up restore_copy""",
        {"has_alerts": (True,), "alerts": ((ON_VALUES, ON_SILENCE),), "center_nodes": (1,)},
    ),
    "references": Preset(
        "change_references undo_drop restore_copy restore_cluster roll_back_edge",
        "change_defaults rename_column crash power_cut move_slot resize cut_line disturb_requests restore_center",
        {"center_nodes": (1,)},
    ),
    "joins": Preset(
        "change_joined_tables change_references undo_drop restore_copy restore_cluster roll_back_edge",
        """backfill update delete_device rename_column rename_table shorten_ttl mistype_ttl undo_correction
        crash power_cut move_slot resize cut_line""",
        {"has_tiny_views": (False, True), "center_nodes": (1,)},
    ),
}
