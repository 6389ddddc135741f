"""Which of the user's code a run trains, without torch.

At a submission, `project_files.py` lists the project, `names.py` and `scan.py` add what the runs name and import, and
`snapshot.py` copies these files into the sweep's folder. In a job, `overlay/` makes Python read the copies under the
files' own paths, and keeps a journal. `comparison.py` concludes from it what has run, and `run_code.py` stores that.
`jobs/sweep/state/submitted_code.py` gives each run its snapshot.

At an attempt's start and end, the project is also compared with the snapshot, by size and time first. The record and
the warnings follow from that and from the journal.

`jobs/sweep/file/code_section.py` has the rules that a user sees. These are the less obvious ones, with their reasons:

- **A deleted file seems to exist**, and so does its folder. They return to the disk just before the run renames or
  removes them, or writes into the folder. A folder without Python files returns as soon as the run asks for its status:
  it may be one of outputs, and compiled code writes without any event.
- **A shell script runs from its copied text, through the shell's option `-c`.** Given the original file, a shell would
  read it piece by piece, and so see later edits. Under `-c`, only `$0` has the script's path, which therefore replaces
  `BASH_SOURCE`.
- **A script's own `PYTHONPATH` stays as it is**, because scripts also use that value as a folder. Its Pythons then
  start without the copy. So the run does not start if its modules were edited, and `late_start.py` serves the rest.
- **A change belongs to the run if one of its Pythons has written the file, and to the user if no other program of the
  run was working.** The kernel does not say who it was. In any other case the run warns, and the words of the command
  decide which version it gets. Without them, either `sed -i` in a wrapper would have no effect, or an edit made while
  the wrapper prepares would train. structlearn's own helpers start within `unobserved`, and count as no programs.
- **A run saves a newer file before it replaces that with what it has made of the copy.** Another sweep may have written
  it, and only the runs of one sweep tell each other of their outputs, in `outputs.jsonl`.
"""
