"""Tables of billions of points: loading, queries and materialized views, compared with ClickHouse."""
