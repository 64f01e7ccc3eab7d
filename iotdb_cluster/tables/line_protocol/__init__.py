"""Influx line protocol: `parser` reads it, `targets` chooses its tables, and `fitting` turns it into their rows. Lines
that need no change to their table take the fast path, through `series_keys` and `fast_path`.

`parser` loads Arrow, so a node imports it on a worker thread when the first lines arrive. See docs/influx.md.
"""
