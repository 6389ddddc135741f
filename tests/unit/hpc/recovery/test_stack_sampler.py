"""Sampling the stack of another thread."""

import threading

from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.recovery import stack_sampler


def test_a_thread_that_works_is_not_waiting():
    assert stack_sampler._describe_thread(threading.get_ident())[1] is False


def test_the_thread_ends_with_its_block(tmp_path):
    before = set(threading.enumerate())
    with stack_sampler._sampler_thread(tmp_path, SingleProcess(), deadline_s=600):
        (thread,) = [each for each in threading.enumerate() if each not in before and each.name == "stack sampler"]
    thread.join(30)
    assert not thread.is_alive()
