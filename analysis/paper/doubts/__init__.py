"""Find the reasons to doubt a comparison. `paper/claims.py` says which of them a table or a figure names.

A doubt changes no number. Most favor some rows of a column over others, and only in some scores or costs: a larger
batch, for example, favors a row in `steps`. A caption names a doubt only if it favors a row that is shown as leading,
which may be the baseline, or if it may favor any row.
"""
