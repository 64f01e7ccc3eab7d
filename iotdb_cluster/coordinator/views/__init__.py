"""Materialized views: their statements, and the refreshes that the leader of the meta group runs."""
