"""The parts of a run's optimizer: parameter groups, frozen parameters, the trial of custom optimizers, loss scaling."""
