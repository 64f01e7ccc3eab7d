"""Records the results that the manual publishes, and generates its tables from them."""
