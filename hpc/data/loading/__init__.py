"""Batch loaders: sample order, prefetching, augmentation and the transfer to the device."""
