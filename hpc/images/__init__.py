"""Image files on disk: listing, decoding, per-image augmentation, and packing into one file. Needs no torch or MPI."""
