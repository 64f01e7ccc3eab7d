"""The benchmark of queries over long histories and of analytic queries."""
