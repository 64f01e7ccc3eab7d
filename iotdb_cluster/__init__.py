"""A distributed time-series database server: one asyncio process a node. Start reading at docs/design/README.md."""

__version__ = "0.4.0"  # of this program; clients are told the release of IoTDB whose protocol it speaks
