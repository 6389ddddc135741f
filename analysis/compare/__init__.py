"""Compare settings: paired differences, hyperparameter importance, Pareto fronts, halving rungs and noise scales."""
