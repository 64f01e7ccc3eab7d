"""Looks up, creates, changes and deletes databases, series and templates."""
