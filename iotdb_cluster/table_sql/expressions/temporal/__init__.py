"""Times, intervals, zones and time windows as values."""
