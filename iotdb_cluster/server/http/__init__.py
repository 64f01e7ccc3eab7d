"""The HTTP server: the REST API, the browser console, `/metrics` and `/health`."""
