"""Influx line protocol: `parser` reads it, `collisions` protects points, and `fitting` turns it into table rows.

`parser` loads Arrow, so a node imports it on a worker thread when the first lines arrive. See docs/influx.md.
"""
