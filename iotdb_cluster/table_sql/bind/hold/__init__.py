"""Binds HOLD: its arguments (`table`), calls over its spans (`calls`), and the times that it covers (`ranges`)."""
