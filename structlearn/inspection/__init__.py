"""Queries that leave a model unchanged: its graph, its units, which parameters decay, whether it is pretrained."""
