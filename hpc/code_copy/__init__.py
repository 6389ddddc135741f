"""Which of the user's code a run trains, without torch.

At a submission, `project_files.py` lists the project, `names.py` and `scan.py` add what the runs name and import, and
`snapshot.py` copies these files into the sweep's folder. In a job, `overlay/` makes Python read the copies under the
files' own paths, and keeps a journal. `comparison.py` concludes from it what has run, and `run_code.py` stores that.
`jobs/sweep/state/submitted_code.py` gives each run its snapshot.
"""
