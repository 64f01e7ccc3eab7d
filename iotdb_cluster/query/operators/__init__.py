"""The operators that a plan consists of. Each pulls batches of rows from the operators below it.

`basic` has the interface, scans and limits; `sources` and `joining` read and join series; `output` computes
expressions; `window_aggregation`, `states`, `pushdown` and `row_groups` aggregate; `sorting` implements ORDER BY, and
`fill` and `stored_fill` FILL. EXPLAIN prints the class names of operators.
"""
