"""The calls that report on a node's copies of files. They exist since cluster level 10."""

from __future__ import annotations

from types import NoneType

from iotdb_cluster.cluster.transport.methods import PeerMethod

# The free bytes of the data directory above the disk reserve.
COPY_ROOM = PeerMethod("copy room", NoneType, int)
# Descriptions of the transfers that keep failing or waiting.
STALLED_COPIES = PeerMethod("stalled copies", NoneType, list[str])
