"""Sampling the stack of another thread."""

import gc
import threading
import traceback

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.recovery import stack_sampler


def test_no_garbage_is_collected_while_frames_are_read(monkeypatch):
    """A collection at that moment crashes Python 3.11."""
    walk, collecting = traceback.walk_stack, []
    monkeypatch.setattr(traceback, "walk_stack", lambda frame: collecting.append(gc.isenabled()) or walk(frame))
    assert stack_sampler._describe_thread(threading.get_ident())[1] is False
    assert set(collecting) == {False}
    assert gc.isenabled()


def test_the_thread_ends_with_its_block(tmp_path):
    before = set(threading.enumerate())
    with stack_sampler._sampler_thread(tmp_path, SingleProcess(), deadline_s=600):
        (thread,) = [each for each in threading.enumerate() if each not in before and each.name == "stack sampler"]
    thread.join(30)
    assert not thread.is_alive()
