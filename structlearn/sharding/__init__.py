"""Sharding a model with FSDP2 in a way that can be repeated after a cut."""
