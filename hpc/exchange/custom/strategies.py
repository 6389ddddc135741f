"""The strategies that run a ``CustomExchange``, one for each kind that its facts declare."""

import logging
import math
from collections.abc import Iterator, Mapping
from copy import deepcopy
from typing import Any, ClassVar, Final

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.hpc.comm.communicator import Communicator, sum_over_ranks_
from structlearn.hpc.comm.single_process import SingleProcess
from structlearn.hpc.config.checks.method_checks import method_problems
from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.exchange import CustomExchangeSection
from structlearn.hpc.config.user_code import call_user_function
from structlearn.hpc.exchange.asynchronous_base import MAX_STEPS_PER_ROUND, AsynchronousExchange
from structlearn.hpc.exchange.custom.base import CustomExchange
from structlearn.hpc.exchange.custom.class_check import class_problems, overrides
from structlearn.hpc.exchange.custom.gradients import call_unscaled, call_with_dense_gradients
from structlearn.hpc.exchange.custom.links import STEP_HOOKS, Links, needs_mpi_error
from structlearn.hpc.exchange.custom.mailbox import MailboxTransport, unpack_message
from structlearn.hpc.exchange.custom.rank_context import RankContext
from structlearn.hpc.exchange.custom.unsaved_attributes import attribute_versions
from structlearn.hpc.exchange.custom.vectors import StateCut
from structlearn.hpc.exchange.messages.exchanged_tensors import same_on_all_ranks, summed_tensors_of
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.messages.pause_schedule import PauseSchedule
from structlearn.hpc.exchange.messages.progress_thread import TransportOptions
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.hpc.exchange.synchronous_base import SynchronousExchange
from structlearn.hpc.runtime.errors import ConfigError, RunError
from structlearn.methods.exchange import AsynchronousOptions
from structlearn.torch_utils.averaging_rules import real_view
from structlearn.torch_utils.restore_state import preserve_python_rng_state, preserve_rng_state
from structlearn.torch_utils.state_tree import flatten_state, materialize, unflatten_state

COMPARED_STEPS: Final = 16
"""In this many first steps the ranks compare their collective calls. A later mismatch is left to the transport."""


class _BackgroundMessages(AsynchronousOptions):
    progress = "thread"

    def __init__(self, consensus_every: int | None) -> None:
        self.consensus_every = consensus_every


class CustomStrategy(Exchange):
    """What all three kinds share: the hooks, the state and the consensus."""

    def attach(self, custom: CustomExchange, name: str, config: Config, optimizer: Optimizer) -> None:
        """Connect the user's object to this rank. Collective."""
        self.custom, self._name, self._scales_loss = custom, name, config.compute.scales_loss
        self.changes_gradients = overrides(custom, CustomExchange, "after_backward")
        self.mixing_steps = float(custom.mixing_steps)
        device = next(self.model.parameters()).device
        self._links = Links(name, self.comm, device, lambda: self.counters, is_asynchronous=custom.is_asynchronous)
        self._context = custom._rank_context = RankContext(self._links, optimizer, config.seed)  # noqa: SLF001
        self._lockstep_comm = SingleProcess() if custom.is_asynchronous else self.comm
        self._has_state = False
        """False until training starts, because the model may still get other weights."""
        self._steps_since_start = 0
        self._attribute_versions = attribute_versions(custom)
        self._watches_attributes = self.comm.rank == 0
        self.repeats_passes = config.optimizer.takes_closure
        self._step_start: dict[str, Any] | None = None
        """The state before the first pass of this step, if a closure may make further ones."""
        self._summed_tensors = summed_tensors_of(self.model)
        self._read_parameters()

    def _read_parameters(self) -> None:
        trained = {name: parameter for name, parameter in self.model.named_parameters() if parameter.requires_grad}
        self._context.parameters = trained
        self._shapes = {name: torch.empty_like(parameter, device="meta") for name, parameter in trained.items()}

    @property
    def has_other_weights(self) -> bool:
        """Whether ranks differ. Even on a single rank, the state may hold weights."""
        return not self.replicated

    # --- hooks -----------------------------------------------------------------------------------------

    @torch.no_grad()
    def _call(self, hook: str, *arguments: Any) -> None:
        if not overrides(self.custom, CustomExchange, hook):
            return
        self._ensure_state()
        self._links.hook = hook
        self._links.compares_calls = self._lockstep_comm.size > 1 and self._steps_since_start < COMPARED_STEPS
        try:
            result = getattr(self.custom, hook)(*arguments)
            if result is not None and hook in STEP_HOOKS:
                raise RunError(f"{self._name}.{hook} returns a value, which is not used; change the model in place")
            self._links.compare_call("returns")
        finally:
            self._links.hook = ""

    def resume(self, epoch: int, step: int) -> None:
        """Start training, or resume after a pause. Collective."""
        self._context.begin_step(step + 1)
        self._ensure_state()
        super().resume(epoch, step)

    @torch.no_grad()
    def after_backward(self) -> None:
        """Let the user's class change the gradients."""
        if not self.changes_gradients:
            return
        if self.repeats_passes:
            self._rewind_to_step_start()
        call_with_dense_gradients(self._exchange_gradients, list(self._context.parameters.values()), self.step_comm)
        if self.step_comm.size > 1:
            for values in self._summed_tensors():
                sum_over_ranks_(self.comm, values, "sum the likelihoods of Alrao's heads")

    def _rewind_to_step_start(self) -> None:
        """Start each pass of a closure alike. Otherwise error feedback would keep gradients that became no step."""
        self._ensure_state()
        self._context.begin_step(self._context.step)
        if self._step_start is None:
            self._step_start = deepcopy(self._context.state)
        else:
            self._context.state = deepcopy(self._step_start)

    def _exchange_gradients(self) -> None:
        # In a user's loop, a GradScaler leaves unscaling and skipping to a fused optimizer, by these attributes.
        found_inf: Tensor | None = getattr(self._context.optimizer, "found_inf", None)
        grad_scale: Tensor | None = getattr(self._context.optimizer, "grad_scale", None)
        if not self._scales_loss and found_inf is None:
            self._call("after_backward")
            return
        self._scales_loss = True  # a rank that waits for a meeting must still vote
        scale = self.loss_scale if grad_scale is None else float(grad_scale)
        parameters = list(self._context.parameters.values())
        is_finite = call_unscaled(lambda: self._call("after_backward"), parameters, scale, self._lockstep_comm)
        if not is_finite and found_inf is not None:
            found_inf.fill_(1)

    def _finish_step(self, step: int) -> None:
        if self._context.step != step:  # an asynchronous rank of a user's loop also counts the steps that it has waited
            self._context.begin_step(step)
        self._call("after_step")
        self._steps_since_start += 1
        self._step_start = None
        self._context.begin_step(step + 1)

    def quiesce(self) -> None:
        """Complete all communication in flight. Collective."""
        super().quiesce()
        self._links.check_all_received()
        if self._watches_attributes:
            self._warn_of_unsaved_attributes()

    def _warn_of_unsaved_attributes(self) -> None:
        versions = attribute_versions(self.custom)
        changed = [f"self.{name}" for name in versions if versions[name] != self._attribute_versions.get(name)]
        if changed:
            self._watches_attributes = False
            logging.getLogger("structlearn").warning(
                "%s changes %s during training, but only self.state is saved and pruned; keep it there, or begin its "
                "name with an underscore if no later step needs its value",
                self._name,
                ", ".join(changed),
            )

    def metrics(self) -> dict[str, float | Tensor]:
        """Return the series of the user's class."""
        self._ensure_state()
        return self.custom.metrics()

    # --- the consensus ---------------------------------------------------------------------------------

    def _own_weight(self) -> float:
        self._ensure_state()
        return float(self.custom.consensus_weight())

    def _update_share(self) -> None:
        """Compute this rank's share of the consensus. Collective."""
        weights = self.comm.all_gather(self._own_weight(), "add up the consensus weights")
        if min(weights) < 0 or not 0 < sum(weights) < math.inf:
            raise RunError(
                f"{self._name}.consensus_weight returns {weights} on the ranks; return finite numbers that are not "
                f"negative, and not all zero"
            )
        self.counters.mass = weights[self.comm.rank] / sum(weights)

    def _to_consensus(self, values: list[Tensor]) -> None:
        if overrides(self.custom, CustomExchange, "consensus_weight"):
            self._update_share()
            torch.foreach.mul_(values, self.counters.mass * self.comm.size)
        super()._to_consensus(values)

    def consensus_weights(self, state: dict[str, Any], rank: int, ranks: int) -> list[float]:
        """Return the weight that the rank had when it saved its state."""
        return [state["consensus_weight"]]

    # --- state -----------------------------------------------------------------------------------------

    @torch.no_grad()
    def _initial_state(self) -> dict[str, Any]:
        step = self._context.step
        self._context.begin_step(step)
        state: object = self.custom.initial_state()
        self._context.begin_step(step)  # a resumed run makes this call at another step, and must draw the same numbers
        self._attribute_versions = attribute_versions(self.custom)
        if not isinstance(state, dict):
            raise RunError(f"{self._name}.initial_state returns a {type(state).__name__}; return a dict")
        for key in self.custom.weight_copies:
            if key not in state:
                raise RunError(f"{self._name}.weight_copies has {key!r}; give keys of initial_state: {list(state)}")
        self._flatten(state)
        return state

    def _flatten(self, state: dict[str, Any]) -> tuple[Any, dict[str, Tensor]]:
        try:
            return flatten_state(state)
        except TypeError as error:
            raise RunError(f"{self._name}: {error}; keep tensors, numbers and text, in dicts and lists") from error

    def _ensure_state(self) -> None:
        if not self._has_state:
            self._context.state, self._has_state = self._initial_state(), True

    def restructure(self, carry: CutTransform) -> None:
        """Prune the state."""
        super().restructure(carry)
        before = self._shapes
        self._read_parameters()
        if not self._has_state:
            return
        state, fresh = self._context.state, self._initial_state()
        for key, value in state.items():
            cut = StateCut(before, carry, holds_weights=key in self.custom.weight_copies)
            state[key] = cut(value, fresh.get(key), key)

    def reset_to_model(self) -> None:
        """Start the state again."""
        self._has_state, self._step_start = False, None

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including that of the user's class."""
        self._ensure_state()
        own = unflatten_state(*self._flatten(self._context.state))  # in containers that later steps do not change
        return super().state_dict() | {"custom": own, "consensus_weight": self._own_weight()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        with preserve_rng_state(self.model), preserve_python_rng_state():
            self._ensure_state()  # initial_state may also set attributes, such as the rank's neighbors
        skeleton, tensors = flatten_state(materialize(state["custom"]))
        placed = {name: tensor.to(self._links.device, copy=True) for name, tensor in tensors.items()}
        self._context.state, self._has_state = unflatten_state(skeleton, placed), True

    def inherit_states(self, states: Iterator[Mapping[str, Any]], ranks: int) -> None:
        """Say that the state starts again. Only its author could know how to divide it among other ranks."""
        self.reset_to_model()
        if self.comm.rank == 0 and next(states).get("custom"):
            logging.getLogger("structlearn").warning(
                "%s starts from its initial state, because the checkpoint has other ranks or options", self._name
            )

    def close(self) -> None:
        """Shut down. Collective."""
        super().close()
        self._links.close()


class ReplicatedCustomStrategy(CustomStrategy):
    """All ranks step with the same gradients. They verify that after 1, 2, 4, ... steps."""

    replicated: ClassVar[bool] = True

    def after_step(self, step: int) -> None:
        """Call the hook, and compare the replicas if that is due."""
        self._finish_step(step)
        if self.comm.size == 1 or self._steps_since_start.bit_count() > 1:
            return
        weights = {name: real_view(weight) for name, weight in self._context.parameters.items() if weight.numel()}
        same = set(same_on_all_ranks(list(weights.values()), self.comm))
        for name, weight in weights.items():
            if weight not in same:
                raise RunError(
                    f"{self._name} sets is_replicated = True, but after step {step} the ranks have different values of "
                    f"{name}; give all ranks bit-identical gradients in after_backward, and let no other code change "
                    f"them, or remove is_replicated"
                )


class SynchronousCustomStrategy(CustomStrategy, SynchronousExchange):
    """Ranks take their steps together, with weights of their own."""

    def synchronize(self, step: int) -> None:
        """Call the hook."""
        self._finish_step(step)


class AsynchronousCustomStrategy(CustomStrategy, AsynchronousExchange):
    """Ranks train at their own pace. ``mailbox.py`` gives the order of their messages."""

    def after_backward(self) -> None:
        """Call the hook. It may send, so the device must first catch up, or the last message would still be here."""
        if self.changes_gradients and self.comm.size > 1:
            self.host_lead.wait_for_queue()
        super().after_backward()
        self.host_lead.mark()

    def after_step(self, step: int) -> None:
        """Call the hooks, also on a single rank."""
        if self.comm.size == 1:
            self._finish_step(step)
        super().after_step(step)

    def _open_transport(self, options: TransportOptions) -> MailboxTransport:
        self._links.transport = MailboxTransport(options, self._name)
        return self._links.transport

    def _max_steps_per_round(self) -> float:
        # Only the user's class knows how often it sends. Its messages are too slow once most have to be skipped.
        return MAX_STEPS_PER_ROUND if self.counters.skipped > self.counters.sent else math.inf

    def _communicate(self, step: int) -> None:
        assert self._links.transport is not None
        in_flight = self._links.transport.mailbox.outgoing.copy()
        self.counters.round_steps += sum(message.step < self._context.step for message in in_flight)
        self._apply_received()
        self._finish_step(step)

    def _apply_received(self) -> None:
        assert self._links.transport is not None
        arrived = self._links.transport.mailbox.arrived
        for _ in range(len(arrived)):  # not those that arrive meanwhile, or fast senders could keep this rank here
            source, packed = arrived.popleft()
            self.counters.received += 1
            self._call("on_message", unpack_message(packed, self._links.device), source)


def checked_exchange(name: str, custom: object) -> CustomExchange:
    """Return the object that ``exchange.name`` has given. Raises ConfigError if it is no exchange, or a faulty one."""
    if not isinstance(custom, CustomExchange):
        raise ConfigError(
            f"exchange.name: {name} gives a {type(custom).__name__}; derive it from structlearn.CustomExchange"
        )
    problems = [f"exchange.name: {problem}" for problem in class_problems(custom, CustomExchange)]
    if problems:
        raise ConfigError(problems)
    return custom


def create_custom_exchange(config: Config) -> CustomExchange:
    """Create the object that a run's section names. Raises ConfigError if it is faulty, or does not fit the run."""
    section = config.exchange
    assert isinstance(section, CustomExchangeSection)
    custom = checked_exchange(section.name, call_user_function("exchange", section, {}))
    problems = list(method_problems(config.with_exchange(section.with_instance(custom)), None))  # now with its facts
    if problems:
        raise ConfigError(problems)
    return custom


def build_strategy(
    config: Config, comm: Communicator, model: nn.Module, optimizer: Optimizer, pause_schedule: PauseSchedule
) -> Exchange:
    """Build the strategy that suits the facts of the user's class."""
    section, seed, every = config.exchange, config.seed, config.consensus_every
    assert isinstance(section, CustomExchangeSection)
    custom = create_custom_exchange(config) if section.instance is None else section.instance
    strategy: CustomStrategy
    if custom.is_asynchronous:
        if comm.size > 1 and not comm.has_channels:
            raise needs_mpi_error(section.python_name)
        strategy = AsynchronousCustomStrategy(
            comm, model, _BackgroundMessages(every), pause_schedule, seed=seed, deadline_s=config.compute.deadline_s
        )
    elif custom.is_replicated:
        strategy = ReplicatedCustomStrategy(comm, model, pause_schedule)
    else:
        strategy = SynchronousCustomStrategy(comm, model, pause_schedule, seed=seed, consensus_every=every)
    strategy.attach(custom, section.python_name, config, optimizer)
    return strategy
