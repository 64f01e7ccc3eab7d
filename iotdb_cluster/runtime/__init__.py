"""Access to the operating system: clock, files, sockets and threads (`world`), tasks, cancellation and TLS.

`offload` and `turns` keep long work from blocking the event loop.
"""
