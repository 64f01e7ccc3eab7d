"""The parts of PostgreSQL that the port and the translator share: tokens, quoting, time zones, types and settings."""
