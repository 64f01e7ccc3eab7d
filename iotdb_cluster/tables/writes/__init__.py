"""Translates INSERT, UPDATE and DELETE statements into the rows and time ranges that they change."""
