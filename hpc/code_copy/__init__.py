"""Which of the user's code a run trains, without torch.

`names.py` lists the modules and files that a run names, and `scan.py` follows their imports. At a submission,
`snapshot.py` copies them into the sweep's folder. In a job, `overlay.py` makes Python read those copies under the
files' own paths, and `run_code.py` notes what has run. `jobs/sweep/submitted_code.py` gives each run its snapshot.
"""
