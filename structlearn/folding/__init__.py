"""Folding of BatchNorms and output scales into layers for an export, and the check that the outputs stay equal."""
