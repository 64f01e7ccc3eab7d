"""Table sessions at the coordinator: statements, writes and queries of the table model."""
