"""Makes the relations and functions of `tables.pg_catalog` available to PostgreSQL queries."""
