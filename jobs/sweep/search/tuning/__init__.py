"""Tuning: a cell's trials train, and then its winner trains with fresh seeds.

There is no daemon. One planner (``cell_planner.py``) derives a cell's runs from the file and the results: the next
round of a climb, or the winner's seeds. A cell may first wait for others (``links.py``). ``submit`` makes the file's
cells (``file_cells.py``) and advances them all (``planning.py``). A job that has ended a run locks the sweep, reads the
results of its cell (``cell.py``), and advances that and the cells that build on it (``winners.py``).

The study remembers the score of each finished run, and the models that runs start from (``models.py``), because a
scratch disk may delete their files.
"""
