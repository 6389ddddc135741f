"""Starting a run from trained weights (``model.weights``)."""
