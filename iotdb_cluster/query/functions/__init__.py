"""The built-in scalar, aggregate and series functions of SQL."""
