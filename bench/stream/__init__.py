"""The benchmark of a large fleet that keeps sending, with its materialized views: `make bench-stream`."""
