"""UPDATE and DELETE on tables, and the statements about their devices; see docs/design/corrections.md."""
