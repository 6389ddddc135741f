"""When a model is pruned, and who decides: between steps, at the ends of epochs, or at the start of each level."""
