"""Custom data whose batches are trees of tensors: dicts and tuples, collate functions, and streams."""
