"""The table model of IoTDB 2.0, without I/O: the catalog, statements, the mapping to storage, and scans.

The meta group uses `catalog`, `changes` and `errors`. Some other modules load Arrow, so nothing is re-exported here.
"""
