"""The benchmark of HOLD over a long history."""
