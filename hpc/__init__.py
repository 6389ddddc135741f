"""One training run on any number of ranks.

Importing this package starts nothing: ``mpi4py.MPI`` starts MPI on import, so only ``comm/connect.py`` may import it,
inside a function. Read ``rank.py`` first (a rank from start to end), then ``run.py`` (it builds a run), then
``engine.py`` (the loop).
"""

if __name__ == "hpc":  # the folder of a clone, found by the old name
    from _structlearn_aliases import forward_package

    forward_package(__name__)
