"""Locate the files of a data set and read their sizes from the headers, without loading the data."""
