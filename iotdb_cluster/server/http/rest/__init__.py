"""The calls of Apache IoTDB's REST API: parsing of JSON requests and encoding of responses.

The server itself is in `server.http.listener`. Every call is executed by the node's `ClientHandler`, in a session with
the 1.0+ dialect. A `RestCall` has three steps, so that JSON is parsed and encoded off the node's event loop.
"""
