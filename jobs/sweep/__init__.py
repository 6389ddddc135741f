"""Sweeps: expanding a sweep file into runs, the sweep's folder, run states, and successive halving."""
