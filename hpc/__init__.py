"""One training run on any number of ranks.

Importing this package starts nothing: ``mpi4py.MPI`` starts MPI on import, so only ``comm/connect.py`` may import it,
inside a function. Read ``rank.py`` first (a rank from start to end), then ``run.py`` (it builds a run), then
``engine.py`` (the loop).
"""
