"""Two-stage tuning: a cell's trials train, and then its winner trains with fresh seeds.

There is no daemon. ``submit`` plans the cells (``planning.py``). A job that has ended a trial locks the sweep, reads
the results (``cell.py``), and creates the winner's runs if that trial was its cell's last (``winners.py``).
"""
