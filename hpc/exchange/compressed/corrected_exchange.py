"""Base class of the compressed strategies, which correct the gradients if the ranks' data differ."""

from typing import Any

from torch.optim import Optimizer

from structlearn.hpc.config.run_config import Config
from structlearn.hpc.config.sections.data_partition import may_be_skewed
from structlearn.hpc.exchange.compressed.correction import GradientCorrection
from structlearn.hpc.exchange.messages.flat_layout import CutTransform
from structlearn.hpc.exchange.strategy import Exchange
from structlearn.methods.exchange import ExchangeMethod


class CorrectedExchange(Exchange):
    """Gives a :class:`GradientCorrection` its calls. A strategy lists this class first among its bases.

    A checkpoint without a correction, or of another number of ranks, lets it start from zero on all ranks.
    """

    correction: GradientCorrection | None = None

    def add_correction(self, config: Config, optimizer: Optimizer, *, knows_shares: bool) -> None:
        """Add the correction, if the ranks' data may differ or the options ask for it. Collective.

        Args:
            config: the run.
            optimizer: this rank's optimizer.
            knows_shares: whether `config` says how the ranks share the data. Otherwise their gradients must show it.
        """
        options = config.exchange
        assert isinstance(options, ExchangeMethod)
        may_differ = may_be_skewed(config.data.partition) or not knows_shares
        if self.comm.size > 1 and (options.correction or (may_differ and options.corrects_skew)):
            self.correction = GradientCorrection(
                self.comm,
                self.model,
                optimizer,
                options.period,
                is_asynchronous=self.is_asynchronous,
                probes=not knows_shares and not options.correction,
            )

    def after_backward(self) -> None:
        """Correct the gradients."""
        super().after_backward()
        if self.correction is not None:
            if not self.is_asynchronous:
                with self._count_blocked_time():
                    self.correction.receive()
            self.correction.correct(self.loss_scale)

    def _advance_correction(self, step: int) -> None:
        """Start the correction's round if that is due. Call it after each step, before any wait for other ranks."""
        if self.correction is not None:
            nbytes, size = self.correction.after_step(self.global_step(step)), self.comm.size
            # As for the weights: asynchronous ranks count their messages in full, and others their values once.
            self.counters.bytes_sent += 2 * nbytes * (size - 1) // size if self.is_asynchronous else nbytes

    def quiesce(self) -> None:
        """Also complete the correction's round. Collective."""
        super().quiesce()
        if self.correction is not None:
            with self._count_blocked_time():
                self.correction.quiesce()

    def restructure(self, carry: CutTransform) -> None:
        """Also prune the correction."""
        super().restructure(carry)
        if self.correction is not None:
            self.correction.restructure(carry)

    def reset_to_model(self) -> None:
        """Also forget the correction, which belongs to weights that were discarded."""
        super().reset_to_model()
        if self.correction is not None:
            self.correction.reset()

    def state_dict(self) -> dict[str, Any]:
        """Return the state, including the correction."""
        return super().state_dict() | ({} if self.correction is None else {"correction": self.correction.state_dict()})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        """Restore the state that :meth:`state_dict` returned."""
        super().load_state_dict(state)
        if self.correction is not None and "correction" in state:
            self.correction.load_state_dict(state["correction"])

    def abandon_communication(self) -> None:
        """Also stop driving the correction's round. The survivors start a new correction."""
        if self.correction is not None:
            self.correction.remove_hooks()
        super().abandon_communication()

    def close(self) -> None:
        """Also shut the correction down. Collective."""
        if self.correction is not None:
            self.correction.close()
        super().close()
