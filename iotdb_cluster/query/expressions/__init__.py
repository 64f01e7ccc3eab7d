"""The parts of compiled expressions: typed values, constants, and vectorized operators, casts and patterns."""
