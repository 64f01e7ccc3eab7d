"""The state machine of one data group, driven by the group's log: series schemas, and points in units.

* `encode`, `encode_insert`, `encode_units`, `decode_points`: log entries, format version 1 (`entries`, `blocks`).
* `split_by_partition`, `cut`: cut the blocks of a call into entries (`cutting`).
* `DataGroup`: applies entries, validates proposals, answers reads, makes checkpoints (`group`), and pins their files
  for a copy (`copies`).
* `fenced`, `export`, `pin_fenced`, `imports`, `stage` of a `DataGroup`: slot moves (`view`, `handoff`, `moves`).
* `due_actions`, `DeleteProgress`: the next proposals for open deletes (`deletes`).
* `Result`, `NotReady`, `Retiring`, `StaleRequest`: outcomes, as are `Moved` and `StaleSchema` in `errors`.
"""
