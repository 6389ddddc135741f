"""The recorder of a model's latest training inputs."""

import torch
from torch import nn

from structlearn.training.user_loop.recent_inputs import InputRecorder


def test_a_call_that_was_seen_from_outside_is_recorded_once():
    model, inputs = nn.Linear(3, 2), torch.ones(4, 3)
    recorder = InputRecorder(model, samples=100)
    recorder.attach()
    with recorder.seen_from_outside("", (inputs,), {}):
        model(inputs)
    model(inputs[:2])
    assert [call.samples for call in recorder.calls()] == [4, 2]
