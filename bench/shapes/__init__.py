"""Loads and queries sparse, wide, text and short-lived data, and compares the CPU time with ClickHouse and QuestDB."""
