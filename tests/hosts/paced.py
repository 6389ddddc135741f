"""A callback that keeps a run slow until the lab lets it finish, and notes each step."""

import os
import socket
import time
from pathlib import Path

import structlearn

STEP_S = 0.25


class Pace(structlearn.Callback):
    def on_step_end(self, context):
        folder = Path(os.environ["LAB_FOLDER"])
        with (folder / "steps").open("a") as file:
            file.write(f"{time.time()} {socket.gethostname()} {os.getpid()} {context.world_size} {context.step}\n")
        if not (folder / "hurry").exists():
            time.sleep(STEP_S)
