"""The reasons for which a restore inserts rows instead of installing files."""

from enum import StrEnum


class InsertReason(StrEnum):
    """Why the rows of a time partition are inserted. The value follows "because" in the command's output."""

    REQUESTED = "--insert-rows was given"
    SALVAGE = "--salvage was given"
    OTHER_INTERVAL = "this cluster has a longer partition_interval than the backup"
    SMALL = "their time partitions are too small to have files of their own"
    UNKNOWN_BUCKETS = "the backup does not record how their devices were divided among shards"
    OTHER_BUCKETS = "this cluster divides their devices among shards in another way"
    OLD_FILES = "their files are from before release 0.7.0, and have the devices under another path"
    UNDECLARED = "their files have series that were created or deleted during the backup"
    IN_USE = "a client or an earlier attempt has already used their shards"
    CHANGED = "their shards changed after the files were installed"
    KEPT_MESSAGES = "they are added to the MQTT messages that this cluster has kept"
