"""Times, dates and intervals in both SQL dialects: their arithmetic, their functions, and time windows."""
