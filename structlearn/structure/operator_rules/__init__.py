"""Rules that say how each ATen operator maps the channels of its inputs to those of its outputs."""
