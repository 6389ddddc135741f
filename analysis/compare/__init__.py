"""Comparisons of settings: paired differences, effects of keys, Pareto fronts, and scores at the rungs of halving."""
