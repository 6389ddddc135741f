"""The searches: they choose a sweep's runs by the results of its other runs. Only the plan (``plan.py``) calls them.

interface.py    what the plan asks of a search
stored.py       the search of a sweep's folder
proposal.py     a submitted file, checked
revision.py     what a submitted file does to the folder's searches
results.py      the one reader of results, and the choice of the score
halving/        successive halving
tpe/            ``sweep.sampler: tpe``, with or without halving
tuning/         the variants' ``tune``
"""
