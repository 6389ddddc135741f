"""``sweep.sampler: tpe``: a search that draws its settings as runs end, from the results so far.

sampler.py      the next setting, from Optuna
state.py        ``sweep/search.json``
drawing.py      what a job does between two runs: draw settings, and create their runs
planning.py     what ``submit`` does: check the sweep file, and begin or continue the search
search.py       all this behind the interface of a search
"""
