"""The command line, sweeps and job submission. Importing it loads neither torch nor mpi4py: it runs on login nodes."""
