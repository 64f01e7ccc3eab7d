"""Influx line protocol: `parser` reads it, `targets` chooses its tables, and `fitting` turns it into their rows.
Lines that fit their table as it is take a shorter way, through `series_keys` and `known_tables`.

`parser` loads Arrow, so a node imports it on a worker thread when the first lines arrive. See docs/influx.md.
"""
