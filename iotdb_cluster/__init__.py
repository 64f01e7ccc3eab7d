"""A distributed time-series database in which each node is one asyncio process. Start at docs/design/README.md."""

__version__ = "0.9.0"  # clients see the version of the IoTDB protocol instead
