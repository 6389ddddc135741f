"""Uses of a finished run: evaluation, prediction, export, latency, spectra and loss landscapes."""
