"""The command line, sweeps and job submission. Importing it loads neither torch nor mpi4py: it runs on login nodes."""

if __name__ == "jobs":  # the folder of a clone, found by the old name
    from _structlearn_aliases import forward_package

    forward_package(__name__)
