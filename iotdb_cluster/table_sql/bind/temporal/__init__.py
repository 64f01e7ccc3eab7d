"""Binds the syntax and the calls for times, intervals and time windows."""
