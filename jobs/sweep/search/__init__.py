"""The searches: they choose a sweep's runs by the results of its other runs. Only ``planning/`` calls them.

interface.py    what jobs and commands ask of a stored search
proposed.py     what ``submit`` asks of each search
stored.py       the searches of a sweep's folder, and of a submitted file
state_file.py   reads a search's file, or refuses a damaged one
results.py      the one reader of results, and the choice of the score
halving/        successive halving
tpe/            ``sweep.sampler: tpe``, with or without halving
tuning/         the variants' ``tune``
"""
