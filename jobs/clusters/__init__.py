"""Backends that execute the jobs of a sweep: SLURM, a queue on this machine, or the current process."""
