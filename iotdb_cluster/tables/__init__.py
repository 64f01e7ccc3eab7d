"""The table model of IoTDB 2.0, without I/O: the catalog, statements, the mapping to storage, and scans.

`catalog` and `errors` import only `common`, so the meta group can use them. Other modules load Arrow, so nothing is
re-exported here.
"""
