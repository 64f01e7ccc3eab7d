"""One-dimensional arrays and the functions that return sets of rows, for both dialects."""
