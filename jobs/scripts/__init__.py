"""Runs of a user's own program, the ``command`` of a sweep file.

At submit, `command_template.py` turns the command into arguments, `program_check.py` looks for the program, and
`launch_file.py` stores the result in the run's folder. The script's source decides how its values are written
(`script_arguments.py`), and whether one rank gets RANK (`rank_needs.py`). Each attempt is then a tree of processes::

    supervisor.py           holds the run's lock, writes status and record, and decides how the attempt has ended
      launcher              srun, mpiexec or torchrun; none for one local rank
        guard.py            one for each rank: stops the program, notes its exit code, and leaves no process behind
          the program

mpiexec and torchrun have a guard above them too. `structlearn.hpc.script` is the program's side.
"""
