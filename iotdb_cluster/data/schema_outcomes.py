"""The outcomes of the entries of a schema slot. They are sent between nodes, so their JSON form must not change."""

from __future__ import annotations

import msgspec

type SeriesFailure = tuple[int, str]  # status code and message


class EnsuredSeries(msgspec.Struct, frozen=True):
    """The type or failure of each requested series, under a schema epoch."""

    epoch: int
    series: list[int | SeriesFailure]
    measurements: dict[int, str]  # the real names of the series that were requested by alias, by position


class CreatedSeries(msgspec.Struct, frozen=True):
    """The failure of each series that was to be created, or None, under a schema epoch."""

    epoch: int
    series: list[SeriesFailure | None]


class SetSchema(msgspec.Struct, frozen=True, array_like=True):
    """The types and aliases of the requested series that exist in one device."""

    types: tuple[tuple[str, int], ...] = ()  # (requested name, `ClientType`)
    aliases: tuple[tuple[str, str], ...] = ()  # (requested alias, measurement)
    aligned: bool | None = None  # None: the device has no series at all, or it is not known


class SetLookup(msgspec.Struct, frozen=True):
    """The result of looking up series in many devices: device j of request i has `sets[indexes[i][j]]`.

    It is valid for schema epoch `epoch`.
    """

    epoch: int
    sets: list[SetSchema]
    indexes: list[list[int]]
    series_paths: list[str] = msgspec.field(default_factory=list)  # requested devices whose own path names a series
    created: bool = False  # the missing series were created right after this look-up


class ShardListing(msgspec.Struct, omit_defaults=True, rename={"first_devices": "roster"}):
    """What the directory records about a shard: the values with which to open it, and the layout of its partition."""

    floor: int
    last_intent: int
    generation: int | None = None  # None until the database's first cleanup
    cleanup: int = 0
    slot: int | None = None  # None if the partition has only one bucket
    layout: tuple[int, int] | None = None  # (buckets, fill), for a bucket above 0
    # The rest is only for bucket 0.
    buckets: int = 1
    fill: int = 0
    first_devices: str = ""  # their hashes in hex, if the entry had devices


class StartedDelete(msgspec.Struct, frozen=True):
    """The number of a delete's intent, or 0 if a repeated request finds it finished."""

    intent: int


class RemovedSeries(msgspec.Struct, frozen=True):
    """The number of series that a step of a delete has removed from the schema."""

    series: int
