"""``sweep.sampler: tpe``: a search that draws its settings as runs end, from the results so far.

tpe.py          the next setting, from Optuna
objective.py    the score that is optimized, and the results of runs
state.py        ``sweep/search.json``
drawing.py      what a job does between two runs: draw settings, and create their runs
planning.py     what ``submit`` does: check the sweep file, and begin or continue the search
"""
