"""Expression compilation: type checks, column names, and vectorized evaluation of operators and casts."""
