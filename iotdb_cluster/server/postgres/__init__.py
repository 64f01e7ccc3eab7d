"""The read-only PostgreSQL port: protocol 3.0 and the statements that manage a session.

From the socket inwards: `listener`, `channel`, `connection`, `protocol`, `executor`, `portals` and `queries`.
`messages`, `parser`, `parameters`, `settings`, `transactions` and `formats` do no I/O.
"""
