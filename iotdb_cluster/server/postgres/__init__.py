"""The PostgreSQL port: protocol 3.0, the statements that manage a session, INSERT and COPY.

From the socket inwards: `listener`, `channel`, `connection`, `protocol`, `executor`, `portals` and `queries`.
Rows go from `inserts` and `copy_in` to `writes`. The parsers, `messages`, `parameters`, `settings` and
`formats` do no I/O.
"""
