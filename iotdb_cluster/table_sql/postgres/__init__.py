"""The PostgreSQL dialect of the translator. A query gets the result that PostgreSQL would give, or is refused."""
