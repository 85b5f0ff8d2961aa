"""Compare the emulated network with ns-3, an independent packet simulator."""
