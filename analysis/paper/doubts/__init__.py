"""Find the reasons to doubt a comparison. `paper/claims.py` says which of them a table or a figure names."""
