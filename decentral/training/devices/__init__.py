"""Where and how torch computes: GPUs, CPU threads, precision and deterministic kernels."""
