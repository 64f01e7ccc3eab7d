"""Time windows, their panes, and the aggregation states that data groups and coordinators exchange."""
