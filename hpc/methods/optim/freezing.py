"""``model.freeze``: parameters that are not trained, and normalization layers whose statistics are not updated."""

from collections.abc import Collection, Iterator

from torch import nn

from structlearn.hpc.exchange.messages.exchanged_tensors import is_left_out, leave_out_of_exchange
from structlearn.hpc.methods.optim.name_patterns import check_patterns_match, matches_any, names_by_parameter
from structlearn.hpc.runtime.console import format_count
from structlearn.hpc.runtime.errors import ConfigError
from structlearn.torch_utils.model_traits import model_traits
from structlearn.torch_utils.weight_count import count_weights


def freeze_parameters(model: nn.Module, patterns: Collection[str]) -> None:
    """Freeze the parameters that match, in a model that is in training mode and that no method has changed yet.

    A normalization layer with running statistics is put in evaluation mode, where a run leaves it, if its name matches
    or all its parameters do. Dropout stays on.

    Raises:
        ConfigError: a pattern matches nothing, or nothing is left to train.
    """
    if not patterns:
        return
    names, norms = names_by_parameter(model), _norms_by_statistics(model)
    check_patterns_match("model.freeze", patterns, [*(name for each in names.values() for name in each), *norms])
    for parameter in (each for each in names if matches_any(names[each], patterns)):
        parameter.requires_grad = False
        leave_out_of_exchange(parameter)
    for name, norm in norms.items():
        if matches_any([name], patterns) or set(map(is_left_out, norm.parameters())) == {True}:
            norm.eval()
    if not any(each.requires_grad for each in names):
        raise ConfigError(f"model.freeze: {', '.join(patterns)} leaves no parameter to train; freeze fewer")


def check_head_is_trained(model: nn.Module, patterns: Collection[str]) -> None:
    """Raise ConfigError if Alrao has replaced a frozen output layer by its own, which it trains."""
    traits = model_traits(model)
    if matches_any(list(traits.head_parameters()), patterns):
        raise ConfigError(
            f"model.freeze: it includes the output layer, {traits.head}, of which Alrao trains several copies; "
            f"leave that layer out, or take another optimizer"
        )


def describe_frozen(model: nn.Module) -> Iterator[str]:
    """Yield a line about what :func:`freeze_parameters` has frozen, if anything."""
    if frozen := count_weights(each for each in model.parameters() if is_left_out(each)):
        total = count_weights(model.parameters())
        norms = sum(not each.training for each in _norms_by_statistics(model).values())
        statistics = (
            f", and so are the running statistics of {format_count(norms, 'normalization layer')}" if norms else ""
        )
        yield f"model.freeze: {frozen:,} of {total:,} parameters are frozen{statistics}"


def _norms_by_statistics(model: nn.Module) -> dict[str, nn.Module]:
    """Return the normalization layers that track running statistics, by the name of their running mean."""
    modules = model.named_modules()
    return {f"{name}.running_mean": each for name, each in modules if getattr(each, "track_running_stats", False)}
