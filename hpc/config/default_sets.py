"""Numbered sets of defaults: the one place that records how defaults have changed.

A new run takes the latest set, and its frozen configuration stores the number as ``defaults_version``; so does a sweep.
A resumed run, and a run that is added to a sweep, take the stored set, so their omitted keys keep their values.

- **To add a key**, add a field whose default keeps the old behavior. Nothing is needed here. If that default is
  null, ``structlearn/arguments/used_values.py`` says what the record needs.
- **To change a default**, change the field, and add a :class:`Changed` with the old value under a new number. The same
  goes for a new key whose default is a new behavior: ``before`` is the value that gives the old one.
- **To remove a default**, add a :class:`Required` under a new number, and its check to ``required_keys.py``,
  unless that needs the data.
- **To make a default depend on other keys**, write a rule in ``derived_defaults.py``, and add a :class:`Derived` under
  a new number. A later rule overrides an earlier one; do not edit a released rule.

A set holds values only. A correction of a result that nobody would choose applies to every run, so no code asks for a
run's set. Add it to ``structlearn/migrations/corrections.py``, so that a begun run says and records the change.

Entries may be added to the latest set until it is released.
"""

from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from functools import cache
from typing import Any, Final

from structlearn.hpc.config.dotted_keys import iter_sections, replace_dotted_key
from structlearn.methods.unit_pruning import UnitPruning


@dataclass(frozen=True)
class Changed:
    """A key whose default was different in all earlier sets. The current default is that of its field.

    Attributes:
        key: the dotted key; in a list without the index, as in ``penalties.share``.
        before: the previous default.
        names: the choices of the section (values of its ``name``) that this is about; empty: all that have the key.
        unless: given the section that has the key, whether the previous default did not apply to it.
    """

    key: str
    before: Any
    names: tuple[str, ...] = ()
    unless: Callable[[Any], bool] | None = None

    def applies_to(self, choice: str) -> bool:
        """Return whether the change is about the section with this name."""
        return not self.names or choice in self.names


@dataclass(frozen=True)
class Derived:
    """A rule that derives defaults from other keys, from this set on.

    Attributes:
        rule: the name of a function in ``derived_defaults.py``.
    """

    rule: str


@dataclass(frozen=True)
class Required:
    """A key that must be given from this set on, where its check says so.

    Attributes:
        key: the dotted key.
    """

    key: str


def _has_target(section: Any) -> bool:
    return getattr(section, "target", None) is not None


def _prunes_units(config: Any) -> bool:
    return isinstance(config.pruning, UnitPruning)


def _has_strength(section: Any) -> bool:
    return section.strength is not None


def _has_layers(section: Any) -> bool:
    return section.layers is not None


def _has_min_interval(section: Any) -> bool:
    return bool(section.min_interval_s != type(section)().min_interval_s)


_PENALTIES: Final = ("l1", "l2", "group_lasso", "reversed_group_lasso", "sparse_group_lasso", "bn_lasso")

DEFAULT_SETS: Final[Mapping[int, tuple[Changed | Derived | Required, ...]]] = {
    1: (),  # 0.1.0
    2: (
        Changed("answer", before="last", unless=_prunes_units),
        Changed("exchange.updates", before="sum", names=("downpour",)),
        Changed("optimizer.clip_units", before=None, names=("alrao", "alrao-adam")),
        Changed("penalties.share", before=1.0, names=_PENALTIES, unless=_has_strength),
        Changed("regularizers.share", before=1.0, names=("variational",), unless=_has_strength),
        Changed("regularizers.first_layer", before=True, names=("dropconnect",), unless=_has_layers),
        Derived("lr_for_scaled_layers"),
        Derived("sgd_lr_for_input_scale"),
        Derived("standardize_regression_targets"),
        Derived("carry_lstm_state"),
    ),
    3: (  # 0.1.1
        Derived("lr_max_for_variational_weights"),
        Derived("end_pruning_before_fine_tuning"),
    ),
    4: (
        Derived("standardize_only_for_scale_free_losses"),
        Derived("stem_of_pretrained_weights"),
    ),
    5: (
        Changed("optimizer.lr_min", before=1e-5, names=("alrao-adam",)),
        Changed("optimizer.lr_max", before=10.0, names=("alrao-adam",)),
        Changed("checkpoint.every_epochs", before=1, unless=_has_min_interval),
        Derived("lr_max_above_given_lr_min"),
        Derived("clip_proximal_steps"),
        Derived("batches_as_given_for_custom_task"),
        Derived("small_init_for_scaled_layers"),
    ),
    6: (  # 0.1.2
        Changed("pruning.units", before=("channels",)),
        Changed("pruning.attention", before=False),
        Changed("sparsity.attention", before=False),
        Changed("compute.backend", before="mpi"),
    ),
    7: (Changed("exchange.bucket_mb", before=2.0, names=("sync",)),),
    8: (Derived("encode_targets_for_built_in_models"),),
    9: (
        Changed("optimizer.rule", before=1, names=("auto",)),
        Changed("optimizer.weight_decay", before=0.0, names=("auto",)),
        Changed("exchange.tau", before=None, names=("persyn",)),
    ),
    10: (  # 0.1.3
        Changed("pruning.init_std", before=1.0, names=("scalp",)),
        Derived("auto_for_scalp_with_target"),
    ),
    11: (
        Changed("optimizer.rule", before=2, names=("auto",)),
        Derived("auto_where_allowed"),
    ),
    12: (Derived("move_channels_for_image_models"),),
    13: (
        Changed("optimizer.rule", before=3, names=("auto",)),
        Derived("evaluate_beginning_of_text"),
        Derived("continue_order_of_pretrained_weights"),
        Derived("judge_language_models_by_loss"),
    ),
    14: (
        Derived("lr_scale_for_wide_scalp"),
        Derived("limit_evaluation_of_text"),
    ),
    15: (
        Changed("pruning.factors", before="usual", names=("norm",)),
        Derived("adapt_scaled_layers_to_outputs"),
        Derived("keep_augmenting_collate_to_training"),
        Derived("normalize_as_model_states"),
        Derived("avoid_sgd_by_default"),
        Changed("sparsity.scope", before="global", names=("magnitude",)),
    ),
    16: (
        Changed("loss.align", before=True),
        Derived("pass_inputs_to_custom_model"),
        Derived("pass_targets_to_custom_loss"),
        Derived("standardize_only_for_built_in_code"),
        Derived("judge_by_custom_loss"),
        Changed("pruning.init_std", before=1.0, names=("scala", "scalp"), unless=_has_target),
        Changed("regularizers.rate", before=0.5, names=("dropout", "dropconnect")),
        Changed("optimizer.lr_min", before=1e-5, names=("alrao",)),
        Derived("auto_for_penalty_with_target"),
        Derived("rates_as_in_own_loop"),
        Derived("cosine_by_step_in_one_epoch"),
        Changed("optimizer.rule", before=4, names=("auto",)),
        Required("optimizer.name"),
        Required("pruning.strength"),
        Required("metrics.positive"),
        Derived("model_of_pretrained_weights"),
        Derived("layer_norm_for_partition"),
        Derived("encode_targets_to_standardize"),
    ),
}
"""What each set changed from the one before."""

VERSION_KEY: Final = "defaults_version"
FIRST_SET_WITH_SHARED_TEST: Final = 16
"""From this set on, a sweep that chooses by results has a default of ``sweep.test_seed``."""


def latest_defaults_version() -> int:
    """Return the number of the set that new runs take."""
    return max(DEFAULT_SETS)


def check_defaults_version(version: int) -> int:
    """Return the number of a set. Raises ValueError if this version of the program does not have it."""
    if version not in DEFAULT_SETS:
        raise ValueError(f"the latest set of defaults here is {latest_defaults_version()}; upgrade structlearn")
    return version


def active_rules(version: int) -> list[str]:
    """Return the names of the rules that a set has, oldest first."""
    return [entry.rule for entry in _entries_up_to(version) if isinstance(entry, Derived)]


def required_keys(version: int) -> set[str]:
    """Return the keys that have lost their default in a set, or before it."""
    return {entry.key for entry in _entries_up_to(version) if isinstance(entry, Required)}


def has_earlier_default(key: str, version: int) -> bool:
    """Return whether a later set has changed the default of a key."""
    return any(change.key == key for change in _changes_after(version))


def _entries_up_to(version: int) -> Iterator[Changed | Derived | Required]:
    return (entry for number in sorted(DEFAULT_SETS) if number <= version for entry in DEFAULT_SETS[number])


def _changes_after(version: int) -> Iterator[Changed]:
    """Yield the changes of all later sets, oldest first."""
    entries = (entry for number in sorted(DEFAULT_SETS) if number > version for entry in DEFAULT_SETS[number])
    return (entry for entry in entries if isinstance(entry, Changed))


@cache  # the identity of each run of a sweep asks for about fifty keys
def first_change(key: str, choice: str) -> Changed | None:
    """Return the first change of a key's default, whose ``before`` is the original default; None if there is none."""
    return next((change for change in _changes_after(0) if change.key == key and change.applies_to(choice)), None)


def restore_earlier_defaults(config: Any, version: int, given: Mapping[str, Any]) -> Any:
    """Return a configuration in which the keys that are not given have the field defaults of a set.

    Args:
        config: the configuration, validated with the current field defaults.
        version: the number of the set.
        given: the dotted keys that were given, those in lists with their index.
    """
    changes = list(_changes_after(version))
    for found in iter_sections(config) if changes else ():
        for change in reversed(changes):  # of several changes to one key, the oldest is applied last
            path, _, field = change.key.rpartition(".")
            if path != found.path or not change.applies_to(found.choice) or not hasattr(found.section, field):
                continue
            if (key := found.prefix + field) not in given and not (change.unless and change.unless(found.section)):
                config = replace_dotted_key(config, key, change.before)
    return config
