"""The state machine of one data group, driven by the group's log: the schemas of series, and points in shards.

* `entries`, `blocks`: the encoding of log entries, format version 1.
* `bodies`: how a kind of entry is declared. `handlers`: what applies each kind.
* `changes`: what entries report to materialized views and links.
* `splitting`: splits the blocks of a write into entries.
* `group`: `DataGroup` applies entries, validates proposals and makes checkpoints; `view` serves its reads.
* `copies`: pins the files of a checkpoint for a snapshot or backup.
* `handoff`, `moves`: slot moves.
* `deletes`: the next proposals for open deletes.
* `outcomes`: the results and refusals of entries. `Moved` and `StaleSchema` are in `common.errors`.
"""
