"""What this machine offers: GPUs, CPU cores and the MPI launcher. Detected without importing torch."""
