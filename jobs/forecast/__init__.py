"""Predict the throughput of each exchange strategy on a cluster, without torch or MPI."""
