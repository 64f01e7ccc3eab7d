"""The faults of the product that runs count instead of failing. `test_known_faults.py` fails once one is fixed."""

from enum import StrEnum


class KnownFault(StrEnum):
    """A state in which MQTT messages are acknowledged and lost, although an operator can repair it."""

    RENAMED_COLUMN = "MQTT loses readings that name a renamed column"
    RENAMED_TABLE = "MQTT loses readings that name a renamed table"
    DROPPED_TABLE = "MQTT loses readings until a dropped table is restored"
    MISSING_ROLE = "MQTT loses readings between CREATE USER and GRANT ROLE"
