"""The parts of materialized views that need no I/O: the analysis of their queries, and the comparison of their rows."""
