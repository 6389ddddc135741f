"""The throughput to expect of each exchange on a cluster, computed without torch or MPI."""
