"""`CustomExchange`: the base class of a user's own exchange."""

import math
from typing import Any, Literal

import torch
from torch import Tensor, nn
from torch.optim import Optimizer

from structlearn.arguments.signatures import read_signature
from structlearn.hpc.config.sections.exchange import CustomExchangeSection
from structlearn.hpc.exchange.custom.class_check import class_problems
from structlearn.hpc.exchange.custom.rank_context import RankContext
from structlearn.hpc.exchange.custom.vectors import copy_from_vector, to_vector
from structlearn.hpc.runtime.errors import ConfigError


class CustomExchange:
    """Base class of your own method by which ranks share gradients or weights.

    A run takes it as ``exchange: {name: "module:Class", OPTION: ...}``, and passes the options to its constructor.
    :func:`~structlearn.prepare` and :func:`~structlearn.optimizer` take an instance among their methods.

    Override :meth:`after_backward`, :meth:`after_step` or both, and set class attributes such as `is_replicated`.
    Hooks run under ``torch.no_grad()``, also on a single rank. Keep all that changes during training in :attr:`state`.
    Every wait for another rank has the training's deadline, and its bytes and seconds are counted. Only hooks can use
    members such as :attr:`rank`; the constructor may set those attributes, as in ``self.mixing_steps = tau``.

    In a run, a step calls :meth:`after_backward`, the callbacks' `on_after_backward`, penalties and clipping, the
    optimizer, the callbacks' `on_step_end`, and :meth:`after_step`. BatchNorm statistics stay on their rank, and are
    averaged for evaluation. Other buffers follow rank 0. `SyncBatchNorm` acts as plain BatchNorm.

    In your own loop:

    - With :attr:`is_replicated`, all ranks must take the same number of steps, and load weights only together. Without
      it, a rank that waits for the others keeps calling the hooks, with gradients of zero.
    - With :meth:`after_backward`, a `GradScaler` needs an optimizer with ``fused=True``, so that all ranks skip the
      same steps.
    - Clipping in your script comes before the exchange, and `methods.clip` after it.

    Example:
        >>> import structlearn, torch
        >>> class MajorityVote(structlearn.CustomExchange):
        ...     is_replicated = True
        ...
        ...     def after_backward(self):
        ...         votes = self.all_reduce(self.get_gradients().sign().to(torch.int8))
        ...         self.set_gradients(votes.sign())
        >>> run = structlearn.prepare(torch.nn.Linear(2, 1), MajorityVote())
        >>> optimizer = run.optimizer(torch.optim.SGD, lr=0.1)
        >>> run.model(torch.tensor([3.0, -5.0])).sum().backward()
        >>> optimizer.step()
        >>> run.model.weight.grad.tolist()
        [[1.0, -1.0]]
        >>> run.finish()
    """

    is_replicated: bool = False
    """Whether :meth:`after_backward` gives all ranks the same gradients, so that their weights stay equal."""
    is_asynchronous: bool = False
    """Whether ranks train at their own pace. They then communicate only by :meth:`send` and :meth:`on_message`."""
    mixing_steps: float = math.inf
    """If ranks average their weights, the `tau` of a local SGD that mixes as fast. `auto` raises its rate by it."""
    weight_copies: tuple[str, ...] = ()
    """The keys of :attr:`state` that hold weights. Pruning also shifts and rescales these, as it does the model."""

    _rank_context: RankContext | None = None

    # --- hooks -----------------------------------------------------------------------------------------

    def initial_state(self) -> dict[str, Any]:
        """Return a new :attr:`state`: tensors, numbers and text, in dicts and lists. It must not communicate.

        It is called whenever all ranks start from the same new weights, and the earlier state is then lost. That also
        happens when `auto` recovers from divergence, a lottery ticket rewinds, or a run resumes with other ranks or
        options; in your own loop, when a rank leaves, loads weights or unfreezes parameters.

        A cut prunes vectors like that of :meth:`get_weights`, stacks of them, and tensors like a parameter, under its
        name or in a list in the order of :attr:`parameters`. It then calls this hook again, to replace only the other
        tensors whose shape no longer fits. A resumed run calls it before it loads the state. So it may also set
        attributes that follow from the rank or from the model's shape. Other attributes that change cause a warning,
        unless their names begin with an underscore.
        """
        return {}

    def after_backward(self) -> None:
        """Change the gradients, once they are accumulated, and before they are clipped. They have no loss scale.

        Each of :attr:`parameters` has a dense gradient here, of zeros if this rank has not used it. The optimizer skips
        one that no replica has used, if its gradient stays zero.

        With float16, an overflow skips this hook and the optimizer on all ranks that step together; a run still calls
        :meth:`after_step`. With a closure, it is called in each pass from the same :attr:`state`, and only the last
        pass's changes are kept.
        """

    def after_step(self) -> None:
        """Change the weights after the optimizer's step, and after the callbacks' `on_step_end`."""

    def on_message(self, message: Any, source: int) -> None:
        """Apply what the rank `source` has passed to :meth:`send`. It is called between steps, and may send a reply.

        All messages are delivered before an evaluation, a cut or a checkpoint. Those of one rank keep their order.
        """

    def consensus_weight(self) -> float:
        """Return this rank's weight, in any unit, in the mean of the ranks' models that is evaluated and exported."""
        return 1.0

    def metrics(self) -> dict[str, float | Tensor]:
        """Return numbers for a run's record, by name. It must not communicate."""
        return {}

    # --- this rank -------------------------------------------------------------------------------------

    @property
    def rank(self) -> int:
        """The number of this rank, from 0."""
        return self._attached().comm.rank

    @property
    def world_size(self) -> int:
        """The number of ranks."""
        return self._attached().comm.size

    @property
    def step(self) -> int:
        """The number of this rank's current step, from 1."""
        return self._attached().step

    @property
    def parameters(self) -> dict[str, nn.Parameter]:
        """The trained parameters by name. Change them in place. Pruning changes their shapes, and may empty some."""
        return self._attached().parameters

    @property
    def optimizer(self) -> Optimizer:
        """This rank's optimizer."""
        return self._attached().optimizer

    @property
    def state(self) -> dict[str, Any]:
        """This rank's state, which starts as :meth:`initial_state`. It is saved in checkpoints, and follows cuts."""
        return self._attached().state

    def get_weights(self) -> Tensor:
        """Return a copy of all :attr:`parameters` as one vector, in at least float32."""
        return to_vector(self.parameters.values())

    def set_weights(self, vector: Tensor) -> None:
        """Copy a vector like that of :meth:`get_weights` into the parameters."""
        copy_from_vector(self.parameters.values(), vector)

    def get_gradients(self) -> Tensor:
        """Return a copy of all gradients as one vector. Only for :meth:`after_backward`."""
        return to_vector(self._attached().gradients())

    def set_gradients(self, vector: Tensor) -> None:
        """Copy a vector like that of :meth:`get_gradients` into the gradients."""
        copy_from_vector(self._attached().gradients(), vector)

    def generator(self, *, shared: bool) -> torch.Generator:
        """Return this step's random generator, on the model's device. If `shared`, all ranks draw the same numbers."""
        return self._attached().generator(shared=shared)

    # --- communication ---------------------------------------------------------------------------------

    def all_reduce(self, tensor: Tensor, op: Literal["sum", "mean"] = "sum") -> Tensor:
        """Replace a tensor by its sum or mean over all ranks, in its own dtype, and return it.

        `bytes_sent` counts it once. Like :meth:`all_gather`, it also works under torchrun.
        """
        return self._attached().links.all_reduce(tensor, op)

    def all_gather(self, tensor: Tensor) -> Tensor:
        """Return the tensors of all ranks, stacked along a new first axis. They must have the same shape and dtype.

        `bytes_sent` counts the tensor once for each other rank.
        """
        return self._attached().links.all_gather(tensor)

    def send_receive(self, message: Any, *, to: int | None, source: int | None) -> Any:
        """Send a message to one rank, and return that of another. It waits for both, and needs MPI.

        `bytes_sent` counts the sent message with its header. To apply a message later, keep it in :attr:`state`.

        Args:
            message: a tensor, or dicts and lists of tensors, numbers and text, of less than 2 GiB.
            to: the rank that receives it, by such a call in the same step; None: nothing is sent.
            source: the rank whose message is returned; None: nothing is received.
        """
        return self._attached().links.send_receive(message, to, source)

    def send(self, message: Any, *, to: int) -> bool:
        """Start sending a copy of a message to :meth:`on_message` of another rank, without waiting. It needs MPI.

        `bytes_sent` counts the message with its header. Even on a fast network, it can take 35 ms to be noticed. Late
        messages slow push-sum down, because mass that is on its way takes no steps.

        Returns:
            False if nothing is sent, because `to` is this rank, or because a message of an earlier step to that rank
            has not left yet. A reply from :meth:`on_message` is always sent.
        """
        return self._attached().links.send(message, to, self.step)

    # --- not for subclasses ----------------------------------------------------------------------------

    def __setattr__(self, name: str, value: Any) -> None:
        is_provided = isinstance(vars(CustomExchange).get(name), property)
        if is_provided:
            advice = "return its entries from initial_state()" if name == "state" else "give yours another name"
            raise ConfigError(f"{type(self).__name__} sets self.{name}, which CustomExchange provides; {advice}")
        super().__setattr__(name, value)

    def _attached(self) -> RankContext:
        if self._rank_context is None:
            raise ConfigError(f"{type(self).__name__} has no rank or model before training; use initial_state()")
        return self._rank_context

    def _as_method(self) -> CustomExchangeSection:
        """Return the method that stands for this object in a user's loop. Ranks and saved states compare options."""
        kind = type(self)
        for problem in class_problems(self, CustomExchange):
            raise ValueError(problem)
        given = {name: vars(self).get(name) for name in read_signature(kind).parameters}
        options: dict[str, Any] = {name: value for name, value in given.items() if isinstance(value, int | float | str)}
        return CustomExchangeSection(name=f"script:{kind.__name__}", options=options).with_instance(self)
