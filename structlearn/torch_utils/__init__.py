"""Helpers for any ``nn.Module``: modes, copies, example inputs, precision, averaging, restoring state."""
