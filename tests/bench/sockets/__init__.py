"""A reference for the emulated network: the same message schedules on plain Linux TCP sockets."""
