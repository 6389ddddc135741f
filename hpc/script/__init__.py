"""A user's own script as a run of a sweep.

`job.py` is what the script calls, through ``structlearn.job()``. `protocol.py` is how it talks to its supervisor
(`jobs/scripts/`), `joined_rows.py` makes one run of its attempts, and `script_record.py` turns that into a record. Only
`checkpoints.py` and the modules that it uses import torch.
"""
