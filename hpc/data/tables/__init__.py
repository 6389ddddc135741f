"""Tabular data: csv, JSON, xlsx, parquet and npz files, parsed and encoded as model inputs."""
