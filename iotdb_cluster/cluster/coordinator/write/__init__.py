"""Steps of an insert at the coordinator that work on whole blocks: names, cached schema, routing and TTLs."""
