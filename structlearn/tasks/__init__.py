"""From a batch to a loss, for `prepare` and for runs: the call of the model, its targets, and their loss."""
