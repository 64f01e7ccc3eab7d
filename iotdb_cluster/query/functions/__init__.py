"""The built-in scalar, aggregate and series functions of SQL.

`definitions` has the classes that describe a function. `scalar`, `strings`, `series`, `sampling`, `aggregates` and
`row_aggregates` each implement some functions and list them in a `FUNCTIONS` table. `registry` collects the tables for
the expression compiler, SHOW FUNCTIONS and the reference page. `accumulators` runs aggregations over rows.
"""
