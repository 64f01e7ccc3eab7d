"""Access to the operating system: clock, files, sockets and threads (`world`), tasks, cancellation and TLS."""
