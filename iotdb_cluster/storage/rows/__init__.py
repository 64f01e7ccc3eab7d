"""In-memory forms of sorted rows, and the functions that sort, merge and group them."""
