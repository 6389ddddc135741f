"""``submit --rehearse``: short runs that stand for those of a sweep, and what their costs say about it."""
