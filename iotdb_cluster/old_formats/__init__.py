"""The readers of formats that only earlier releases wrote. Nothing here can change a file.

* `row_groups`, `whole_directory`, `statistics_blocks`: parts of chunk files before version 5.
* `schema_version_1`: schema checkpoints.
* `full_copy`: the backups of `backup DIR` before release 0.10.0.

Each module belongs to the layer of its format. `storage` and `schema` import the modules, not names from them, because
these import that package in turn. The replay of old meta logs is in `meta`.
"""
