"""The training loop, shared by all methods and distributed strategies.

The loop never asks which method it runs. Every value that decides its control flow is the same on all ranks.
"""

import math
from collections.abc import Iterator
from typing import Any

import torch

from structlearn.hpc.comm.alone import Alone
from structlearn.hpc.config.rung import RUNG
from structlearn.hpc.data.batches import Batch
from structlearn.hpc.errors import RankTimeoutError, RunError
from structlearn.hpc.exchange import Pause
from structlearn.hpc.methods.accumulation import Accumulation
from structlearn.hpc.methods.average import for_statistics, result
from structlearn.hpc.methods.evaluate import UNKNOWN, Score, evaluate
from structlearn.hpc.methods.objective import Model
from structlearn.hpc.methods.state import checksum
from structlearn.hpc.parts import Parts
from structlearn.hpc.reporting.clock import Clock
from structlearn.hpc.reporting.progress import Shown
from structlearn.hpc.reporting.reporter import Reporter
from structlearn.hpc.runstate import RunState
from structlearn.structure.modes import eval_modules, set_train_mode


class Engine:
    """The training loop of one rank. :meth:`run` trains; ``recovery.resume.restore_checkpoint`` resumes."""

    def __init__(self, parts: Parts) -> None:
        self.parts = parts
        self.state = RunState.new(parts)
        self.reporter = Reporter(parts, self.state)
        self._clock = Clock(parts.device)
        self._base_lrs = [group["lr"] for group in parts.optimizer.param_groups]
        self._keep_eval = eval_modules(parts.model)
        set_train_mode(parts.model, self._keep_eval)
        self._forward: Model = self._compiled()

    def _compiled(self) -> Model:
        if not self.parts.config.compute.compile:
            return self.parts.model
        torch.compiler.reset()  # code compiled before pruning is invalid after it
        return torch.compile(self.parts.model)

    def adopt(self, parts: Parts) -> None:
        """Continue with new components that hold the same model, built for fewer ranks."""
        self.parts = self.reporter.parts = parts
        self._forward = self._compiled()  # the model may have been pruned, now or when the loss was noticed
        self._clock.enter("")
        self.state.place.seconds = self.reporter.seconds()

    def run(self, shown: Shown) -> str:
        """Train until the end, a rung, or an agreed stop. Collective.

        Returns:
            ``done`` or ``stopped``. In both cases a checkpoint of the current state is on disk.
        """
        self.reporter.start(shown)
        patience_s = self.parts.config.compute.deadline_s / 2  # report this rank's error before the others time out
        try:
            return self._run()
        except Exception as error:
            if isinstance(error, RankTimeoutError) or self.parts.comm.lost(error):
                patience_s = 1.0  # the files of that rank may never come
            raise
        finally:  # also after an error, or the loss of a rank: nothing is written once the loop is left
            self.parts.checkpoints.leave(patience_s)
            self.parts.record_file.leave()

    def _run(self) -> str:
        state = self.state
        if not state.place.ended_by:  # a run that is done stays done
            self.reporter.beat("starting")
        set_train_mode(self.parts.model, self._keep_eval)
        while not state.place.ended_by:
            at_rung = self.parts.at_rung(state.place.epoch)
            if at_rung or self._train_epoch() is Pause.STOP:
                self._save()
                self.parts.exchange.close()
                return self._finish("stopped", RUNG if at_rung else "signal")
            self._end_epoch()
        if not state.done_by_others:
            self._save()  # needed if the run has ended because `epochs` was lowered
        self.parts.exchange.close()
        return self._finish("done", state.place.ended_by)

    # --- one epoch -------------------------------------------------------------------------------------

    def _train_epoch(self) -> Pause:
        """Train the rest of the epoch. Return EPOCH, or STOP if the ranks agreed to stop before its end."""
        exchange, place = self.parts.exchange, self.state.place
        while True:
            if self.between():
                self.reporter.show_level()
            exchange.resume(place.epoch, self.state.taken)
            pause = self._train()
            self.reporter.beat("bringing messages to rest")
            exchange.quiesce()
            place.step = exchange.made(self.state.taken)
            if pause is not Pause.SAVE:
                return pause
            self._save(wait=False)
            self.reporter.beat("training")

    def between(self) -> bool:
        """Let the methods act before training continues. Return whether a sparsity level begins. Collective."""
        parts, place = self.parts, self.state.place
        if begins := parts.pruning.between(place.epoch, place.step, parts.exchange, parts.optimizer):
            self.state.start_again(parts)
            self._forward = self._compiled()
        self.state.expect_mean(parts)
        return begins

    def _train(self) -> Pause:
        """Train until the ranks pause, and return the reason."""
        parts, state, clock = self.parts, self.state, self._clock
        place = state.place
        optimizer, exchange = parts.optimizer, parts.exchange
        if not exchange.trains:
            return self._attend()
        self._set_rates()
        clock.enter("data")
        first = state.first_epoch(parts) * state.steps  # an asynchronous rank may not have taken that many
        batches = parts.feed.batches(state.taken % (parts.config.epochs * state.steps) if first else state.taken)
        while True:
            if state.schedule.changes_within_epoch(place.step - first):
                self._set_rates()
            loss = self._differentiate(batches)
            clock.enter("exchange")
            exchange.after_backward()
            clock.enter("optimizer")
            parts.watch.after_backward(state.taken + 1)
            optimizer.step()  # the methods act right before and after it: see structlearn.training
            optimizer.zero_grad(set_to_none=True)
            state.losses.add(loss)
            clock.enter("exchange")
            state.taken += 1
            parts.watch.after_step(state.taken)
            exchange.after_step(state.taken)
            pause = exchange.pause(state.taken, requested=parts.stopping)
            clock.enter("")
            place.step = exchange.made(state.taken)
            self.reporter.show_step()
            if pause is not None:
                return pause
            clock.enter("data")

    def _differentiate(self, batches: Iterator[Batch]) -> torch.Tensor:
        """Run the forward and backward passes of one step, over all accumulated batches, and return its loss."""
        parts, clock, count = self.parts, self._clock, self.parts.config.accumulate
        step = Accumulation(parts.objective, parts.model, count, parts.comm if parts.exchange.replicated else Alone())
        if self.state.taken % parts.feed.steps_per_epoch == 0:
            self.state.carried.reset()
        forward = self.state.carried.calling(self._forward)
        for number in range(1, count + 1):
            clock.enter("data")
            inputs, targets = next(batches)
            clock.enter("forward")
            if number == 1:
                trial = self.state.carried.calling(self._forward, keep=False)
                parts.watch.before_step(self.state.taken + 1, trial, inputs, targets)
            minimised = step.add(forward, inputs, targets)
            clock.enter("backward")
            parts.exchange.before_backward(last=number == count)
            minimised.backward()
        return step.loss()

    def _attend(self) -> Pause:
        """Act as the parameter server until all ranks pause, and return the reason."""
        exchange, state = self.parts.exchange, self.state
        self._clock.enter("exchange")
        while (pause := exchange.pause(state.taken, requested=self.parts.stopping)) is None:
            exchange.attend()
            state.place.step = exchange.made(state.taken)
            self.reporter.show_step()
        self._clock.enter("")
        return pause

    def _end_epoch(self) -> None:
        """Prune, evaluate, decide whether to continue, record the epoch, and write a checkpoint if one is due."""
        parts, state, config = self.parts, self.state, self.parts.config
        place = state.place
        if config.compute.fault_tolerance == "shrink":
            parts.watch.record(state.record)  # so that it is restored with the rest
            state.kept = (*state.pack(parts), list(parts.exchange.consensus_errors))
        self.reporter.beat("evaluating")
        self._clock.enter("evaluate")
        train_loss = self.reporter.record_losses()
        lr = parts.lr
        parts.model.eval()
        if parts.pruning.cut(place.epoch + 1, parts.exchange, parts.optimizer):
            self._forward = self._compiled()
            state.carried.reset()  # it has pruned cells; an asynchronous rank may be in mid-text
        inputs = for_statistics(config, parts.feed, parts.exchange)
        with result(parts.training, parts.exchange, inputs), parts.watch.consensus(parts.comm):
            made = place.epoch + 1 - state.first_epoch(parts)
            last = made >= config.epochs or not math.isfinite(train_loss)
            if last or made % config.evaluation.every_epochs == 0:
                valid, test = self._evaluate("valid"), self._evaluate("test")
            else:
                valid = test = UNKNOWN
            place.epoch += 1
            parts.watch.after_epoch(place.epoch, state.taken if parts.exchange.trains else place.step)
            best = parts.pruning.after_epoch(valid, state.best)
            state.schedule.after_epoch(valid.loss)
            place.ended_by = self._ending(train_loss, valid)
            state.choose(parts, valid, best=best)
        if place.ended_by and not parts.exchange.replicated and parts.comm.size > 1:
            self._evaluate_each_rank()
        set_train_mode(parts.model, self._keep_eval)
        self._clock.enter("")
        place.seconds = self.reporter.seconds()
        state.record["epochs"].append(
            epoch=place.epoch,
            step=place.step,
            seconds=place.seconds,
            train_loss=train_loss,
            valid_loss=valid.loss,
            valid_accuracy=valid.accuracy,
            test_loss=test.loss,
            test_accuracy=test.accuracy,
            parameters=sum(parameter.numel() for parameter in parts.model.parameters()),
            lr=lr,
            valid_top5_accuracy=valid.top5_accuracy,
            test_top5_accuracy=test.top5_accuracy,
            valid_task_loss=valid.task_loss,
            test_task_loss=test.task_loss,
        )
        parts.pruning.record(state.record)
        if decision := parts.watch.decided():
            parts.pruning.follow(decision, parts.exchange, parts.optimizer)
            self._forward = self._compiled()
        self.reporter.record_exchange()
        self.reporter.record_measured()
        state.record["profile"].append(**self._clock.take())
        if place.ended_by or place.epoch % config.checkpoint.every_epochs == 0:
            self._save(wait=bool(place.ended_by))
            state.record["profile"].columns["checkpoint"][-1] += self._clock.take()["checkpoint"]
        if not place.ended_by:
            parts.record_file.offer(state.record)
        self.reporter.show_epoch(train_loss, valid, test)
        state.ended = place.epoch

    def _evaluate(self, part: Any, *, alone: bool = False) -> Score:
        parts = self.parts
        whole = alone or parts.objective.is_joint
        batches = parts.feed.evaluation(part, whole=whole, batch_size=parts.config.evaluation.batch_size)
        return evaluate(self._forward, batches, parts.objective, Alone() if alone else parts.comm, part)

    def _evaluate_each_rank(self) -> None:
        """Evaluate each rank's own final model, in addition to the consensus model."""
        parts = self.parts
        with result(parts.training, parts.exchange, for_statistics(parts.config, parts.feed, parts.exchange), own=True):
            scores = [self._evaluate(part, alone=True) for part in ("valid", "test") if parts.exchange.trains]
        numbers = [number for score in scores for number in score[:2]] or [math.nan] * 4  # a server has no model
        everyone = parts.comm.gather(numbers, "evaluate each rank")
        columns = ("valid_loss", "valid_accuracy", "test_loss", "test_accuracy")
        for rank, numbers in enumerate(everyone):
            self.state.record["ranks"].append(rank=rank, **dict(zip(columns, numbers, strict=True)))

    def _ending(self, train_loss: float, valid: Score) -> str:
        """Return why the run ends after this epoch, or "" if it continues. All ranks see the same numbers."""
        state = self.state
        if not math.isfinite(train_loss):
            return "diverged"
        if self.parts.pruning.done:
            return "pruned"
        watching = self.parts.pruning.phase != "pruning"  # penalty and cuts disturb the loss
        if state.patience is not None and watching and state.patience.exhausted(valid.loss):
            return "early_stopping"
        return "epochs" if state.place.epoch >= self.parts.config.all_epochs else ""

    def _set_rates(self) -> None:
        state, first = self.state, self.state.first_epoch(self.parts)
        epoch, step = state.place.epoch - first, state.place.step - first * state.steps
        factor = state.schedule.factor(epoch, step)  # pruning has a factor of its own
        for group, lr in zip(self.parts.optimizer.param_groups, self._base_lrs, strict=True):
            group["lr"] = lr * factor

    # --- the end, and checkpoints -----------------------------------------------------------------------

    def _finish(self, how: str, ended_by: str) -> str:
        if not self.state.done_by_others:
            self.reporter.record_exchange()
        self.parts.record_file.write(self.state.record, how, ended_by)
        return how

    def _save(self, *, wait: bool = True) -> None:
        """Write a checkpoint of the current state: blocking if ``wait``, else in the background. Collective."""
        state, checkpoints = self.state, self.parts.checkpoints
        here = (state.place.step, state.place.epoch)
        if state.saved == here:
            checkpoints.finish()
            return
        self.reporter.beat("writing a checkpoint")
        self.reporter.record_measured()
        self._clock.enter("checkpoint")
        state.place.seconds = self.reporter.seconds()
        shared, own = state.pack(self.parts)
        if self.parts.exchange.replicated:
            self._compare(shared["network"]["parameters"])
        again = len(state.record["resized"]) + len(state.record.changes)
        (checkpoints.save if wait else checkpoints.begin)(*here, shared, own, resized=again)
        state.saved = here
        self._clock.enter("")

    def _compare(self, parameters: dict[str, torch.Tensor]) -> None:
        """Check that all ranks hold the same parameters. A difference would silently corrupt all later steps."""
        digest = checksum(parameters.values()) if self.parts.comm.size > 1 else 0
        digests = self.parts.comm.gather(digest, "compare the networks of all ranks")
        if len(set(digests)) > 1:
            raise RunError(
                f"after step {self.state.place.step} the ranks hold different networks (checksums {digests}), though "
                f"{self.parts.config.exchange.name} keeps them equal; a device or the network between them is faulty"
            )
