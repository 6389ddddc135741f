"""The length of a run, and its division into epochs."""

import math
from dataclasses import dataclass

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import count_workers
from structlearn.hpc.config.sections.tokens import TokensPerParameter


def samples_per_step(config: Config, ranks: int) -> int:
    """Return the training samples of all ranks in one step."""
    return config.data.batch_size * config.accumulate * count_workers(config.exchange, ranks)


def tokens_per_step(config: Config, ranks: int) -> int | None:
    """Return the training tokens of all ranks in one step; None if the configuration does not fix them."""
    length = config.data.facts.tokens_per_sample
    return None if length is None else samples_per_step(config, ranks) * length


def known_steps(config: Config, ranks: int, parameters: int | None = None) -> int | None:
    """Return the steps that `steps` or `tokens` give a run on so many ranks. It needs neither torch nor the data.

    The result is None for a length in epochs, and for `tokens.per_parameter` without the model's `parameters`.
    """
    tokens, per_step = config.tokens, tokens_per_step(config, ranks)
    if tokens is None or per_step is None:
        return config.steps
    if isinstance(tokens, TokensPerParameter):
        if parameters is None:
            return None
        tokens = math.ceil(tokens.per_parameter * parameters)
    return -(-tokens // per_step)


def with_known_steps(config: Config, ranks: int, parameters: int | None = None) -> Config:
    """Return a configuration with the `steps` that its `tokens` take, if they are known. It is no run's identity."""
    return config if config.tokens is None else config.with_steps(known_steps(config, ranks, parameters))


@dataclass
class RunLength:
    """How many steps a run takes, and where its epochs end.

    An epoch is the stretch between two evaluations, one row of the record's /epochs. With the key ``epochs`` it is a
    pass over the data. With ``steps`` it has ``evaluation.every_steps`` steps, and the last one may be shorter.
    """

    steps_per_epoch: int
    steps: int
    """Steps of one level. A lottery ticket has several levels, and so has a run with several sizes."""
    levels: int = 1
    extra_epochs: int = 0
    """How many more epochs the run has had than fit into its steps, because it was resumed with other ``steps`` or
    ``evaluation.every_steps``. It may be negative.
    """

    @classmethod
    def of(cls, config: Config, steps_per_pass: int) -> RunLength:
        """Return the length of a new run whose loader makes a pass over the data in ``steps_per_pass`` steps."""
        steps_per_epoch = config.evaluation.every_steps or steps_per_pass
        return cls(steps_per_epoch, config.steps or config.epochs * steps_per_epoch, config.levels)

    @property
    def epochs(self) -> int:
        """Epochs of one level."""
        return -(-self.steps // self.steps_per_epoch) + self.extra_epochs

    @property
    def total_epochs(self) -> int:
        """Epochs of the whole run."""
        return self.epochs * self.levels

    @property
    def total_steps(self) -> int:
        """Steps of the whole run."""
        return self.steps * self.levels

    def epoch_start(self, epoch: int) -> int:
        """Return the number of steps before epoch ``epoch`` (from 0), which is where the previous one ends."""
        level, index = divmod(epoch - self.extra_epochs, self.epochs - self.extra_epochs)
        return level * self.steps + index * self.steps_per_epoch

    def epoch_of(self, step: int) -> int:
        """Return the epoch (from 0) that takes the step after the first ``step``."""
        level, within = divmod(step, self.steps)
        return level * self.epochs + self.extra_epochs + within // self.steps_per_epoch

    def realign(self, epoch: int, step: int) -> None:
        """Let the current epoch (from 0) end at the first multiple of ``steps_per_epoch`` after ``step``."""
        assert self.levels == 1, "the length of levels cannot change"
        self.extra_epochs = epoch - min(step, self.steps - 1) // self.steps_per_epoch
