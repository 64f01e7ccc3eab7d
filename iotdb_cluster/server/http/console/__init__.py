"""The browser console that every node serves.

Its files are in `static/` and are served from memory. Its scripts call the node's REST API with the password of the
logged-in user.
"""
