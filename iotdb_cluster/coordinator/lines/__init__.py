"""Writes Influx line protocol to tables, and executes the InfluxQL statements that collectors send."""
