"""Writes the queries of the console's charts, for Explore and for screens.

`definition` parses a chart, and `reach` limits a request to what that chart shows. `table_queries`, `tree_queries` and
`episode_queries` write the SQL for each kind of request. `lasting` tells states and setpoints from sampled values.
"""
