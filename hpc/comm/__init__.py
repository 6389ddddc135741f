"""Communication between ranks, over MPI or in a single process. Only ``connect.py`` imports mpi4py."""
