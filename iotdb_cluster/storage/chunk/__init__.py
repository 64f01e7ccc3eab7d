"""The chunk file format: its layout, index, pages, reader and writer."""
