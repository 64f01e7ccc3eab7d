"""Reads and writes data files. This package does not connect to a server.

`plan_file` reads a file and decides how to import it, or raises `DataFileError` with the option that is needed.
`column_inputs` reconciles the plans of one command and returns each as a `PlannedInput`, which yields an `ImportBatch`
of tablets per part of its file. `OverwriteDetector` finds input values that would replace each other.

A *part* is a run of consecutive records. A *tag column* identifies a row's device or measurement, and a *key* is one
combination of tag values. A *target* is a value column of the file. A *narrow* table has one value per row.
"""
