"""Slices of the loss landscape of trained runs, on any number of ranks (``structlearn landscape``).

Start with ``landscape_rank.py``. It, ``request.py`` and ``result_file.py`` can be imported without torch.
"""
