"""A user's script with its own checkpoints. With REQUEUE in the environment, each attempt ends after three epochs."""

import os
import sys
from pathlib import Path

import structlearn

job = structlearn.job()
checkpoint = Path(sys.argv[1], "epoch.txt")
saved = int(checkpoint.read_text()) if checkpoint.exists() else 0
for epoch in range(saved + 1, 7):
    job.log(epoch=epoch, valid_loss=7 - epoch, samples=10 * epoch)
    if epoch % 2 == 0:
        checkpoint.write_text(str(epoch))
    if "REQUEUE" in os.environ and epoch == saved + 3:
        sys.exit(75)
