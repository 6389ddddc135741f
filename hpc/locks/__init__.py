"""Exclusive access to folders and files, also between machines: flock, leases and write fencing."""
