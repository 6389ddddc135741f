"""What a sweep keeps on disk, and the states of its runs."""
