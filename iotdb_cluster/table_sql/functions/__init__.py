"""The functions of table sessions, most of which the PostgreSQL dialect shares. `registry.py` lists them."""
