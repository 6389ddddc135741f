"""Callbacks for tests: one that counts its calls, and one that ends the run."""

import json

import torch


class Count:
    """Counts, and writes what it has seen to the run's folder. It has no base class."""

    def __init__(self):
        self.calls, self.loss, self.scores = {}, torch.zeros(()), []

    def count(self, hook):
        self.calls[hook] = self.calls.get(hook, 0) + 1

    def on_train_start(self, context):
        self.began = context.step
        torch.rand(3)

    def on_epoch_start(self, context):
        self.count("epoch_start")

    def on_step_start(self, context):
        assert context.loss is None
        assert len(context.batch) == 2
        self.count("step_start")

    def on_after_backward(self, context):
        assert all(each.grad is not None for each in context.model.parameters())
        self.count("after_backward")

    def on_step_end(self, context):
        self.count("step_end")
        self.loss += context.loss.cpu()

    def on_epoch_end(self, context):
        self.count("epoch_end")
        self.scores.append([context.epoch, context.step, context.scores["valid_loss"]])

    def on_train_end(self, context):
        about = {"began": self.began, "ended_by": context.ended_by, "world_size": context.world_size}
        seen = {**self.state_dict(), "loss": self.loss.item(), **about}
        (context.run_dir / f"seen-{context.rank}.json").write_text(json.dumps(seen))

    def state_dict(self):
        return {"calls": self.calls, "loss": self.loss, "scores": self.scores}

    def load_state_dict(self, state):
        self.calls, self.loss, self.scores = state["calls"], state["loss"], state["scores"]


class Stop:
    """Ends the run from the last rank only."""

    def __init__(self, step=0, epoch=0):
        self.step, self.epoch = step, epoch

    def on_step_end(self, context):
        if context.step == self.step and context.rank == context.world_size - 1:
            context.stop()

    def on_epoch_end(self, context):
        if context.epoch == self.epoch and context.rank == context.world_size - 1:
            context.stop()
