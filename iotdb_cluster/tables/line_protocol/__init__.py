"""Influx line protocol: `parser` reads it, `targets` chooses its tables, and `fitting` turns it into their rows.

`parser` loads Arrow, so a node imports it on a worker thread when the first lines arrive. See docs/influx.md.
"""
