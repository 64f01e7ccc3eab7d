"""Parts of a chunk file: its index, its pages, and table groups, which hold the rows of many devices."""
