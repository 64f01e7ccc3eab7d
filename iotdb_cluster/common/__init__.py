"""Small utilities that any package may import. They import no other package of the server."""
