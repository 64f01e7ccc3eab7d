"""The plan of a query: a typed tree of relations, and the scans at its leaves."""
