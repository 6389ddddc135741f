"""Communication between ranks, over MPI or torch.distributed, or in one process. Only ``connect.py`` imports mpi4py."""
