"""Human-readable labels for config keys, values and settings, such as "SGD, 0.01"."""

import re
from collections import Counter
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from typing import Any, Final

from structlearn.analysis.grouping import (
    EMPTY_LIST,
    LIST_ENTRY,
    NAME_SEPARATOR,
    NO_VARIANT,
    TOKENS_COLUMN,
    TOKENS_PER_PARAMETER_COLUMN,
    column_title,
    is_missing,
    is_number,
    value_text,
)
from structlearn.analysis.records.record_schema import VARIANT
from structlearn.arguments.exchange_labels import name_local_sgd

EXCHANGE_COLUMN: Final = "config.exchange.name"
OUTER_STEP_COLUMNS: Final = ("config.exchange.outer_lr", "config.exchange.outer_momentum")
_LENGTH_UNITS: Final = {TOKENS_COLUMN: "tokens", TOKENS_PER_PARAMETER_COLUMN: "tokens/param."}
_SPELLINGS: Final = (
    "SGD", "Adam", "AdamW", "AdaGrad", "RMSProp", "Alrao", "Alrao-Adam", "EASGD", "Downpour",
    "ScaLa", "ScaLP", "ShrinkNets", "SHADE", "REVE", "DropConnect", "L1", "L2", "BN lasso", "group lasso",
    "reversed group lasso", "sparse group lasso", "label smoothing", "input noise", "weight noise", "label noise",
    "MLP", "CNN", "CVNN", "LSTM", "LeNet", "AlexNet", "VGG-11", "VGG-16", "VGG-19", "GoogLeNet", "MobileNetV1",
    "MobileNetV2", "ResNet-18", "ResNet-50", "ResNet-101", "WideResNet-28-10", "DenseNet-121", "ViT", "GPT",
    "Llama", "Small Inception",
    "MNIST", "MNIST-M", "Fashion-MNIST", "CIFAR-10", "CIFAR-100", "SVHN", "ImageNet", "FineWeb",
    "ReLU", "leaky ReLU", "ELU", "SELU", "GELU", "SiLU", "MaxMin",
)  # fmt: skip


def _normalize_spelling(text: str) -> str:
    return re.sub(r"[-_ ]", "", text.lower())


_SPELLING_BY_LETTERS: Final = {_normalize_spelling(name): name for name in _SPELLINGS}


def _spell(name: str) -> str:
    return _SPELLING_BY_LETTERS.get(_normalize_spelling(name), name)


@dataclass(frozen=True)
class SettingLabels:
    """Display labels for the config keys that differ between runs, and for their values.

    Attributes:
        keys: The columns of `runs` that distinguish the settings, in the order in which labels name them.
        headings: The user's label for a column.
        texts: The user's label for a value, by column and `value_text`.
        evaluated: The columns that `structlearn evaluate` has named.
        column_key: The column of `--columns`. Each of its values is a task of its own.
        compared_keys: The columns that `--rows` and `--baseline` name. The user compares their values.
        local_sgd: The name that all runs of that exchange share, such as DiLoCo.
        has_scripts: Whether any run is a script, whose key `tokens` may mean anything.
        size_keys: In a ladder, the columns that tell its sizes apart. Each size is a task of its own.
        length_key: In a ladder, the column with the runs' lengths. Each length is a task of its own.
        entry_columns: The columns of the entries of lists, such as `regularizers`.
    """

    keys: Sequence[str] = ()
    headings: Mapping[str, str] = field(default_factory=dict)
    texts: Mapping[tuple[str, str], str] = field(default_factory=dict)
    evaluated: frozenset[str] = frozenset()
    column_key: str = ""
    compared_keys: frozenset[str] = frozenset()
    local_sgd: str = "local SGD"
    has_scripts: bool = False
    size_keys: Sequence[str] = ()
    length_key: str = ""
    entry_columns: Sequence[str] = ()

    def key(self, name: str) -> str:
        """Return the label of a column: the last part of its key, or the whole key if that would be ambiguous."""
        if self.headings.get(name):
            return self.headings[name]
        alike = sum(_last_word(other) == _last_word(name) for other in self.keys)
        if alike > 1 or self._is_in_several_entries(name):
            return column_title(name).removesuffix(".name")
        return _last_word(name)

    def _is_in_several_entries(self, name: str) -> bool:
        entry = LIST_ENTRY.fullmatch(name)
        if entry is None:
            return False
        others = filter(None, map(LIST_ENTRY.fullmatch, self.entry_columns))
        return any(
            other[0] != name and other.group("list", "option") == entry.group("list", "option") for other in others
        )

    def _is_list(self, name: str) -> bool:
        return any(re.match(rf"{re.escape(name)}\.\d", column) for column in self.entry_columns)

    def _absence(self, name: str) -> str:
        """Return the label of the runs that lack a key. Without a later entry, a list may still have others."""
        entry = LIST_ENTRY.fullmatch(name)
        if entry and entry["option"] == ".name" and not self.headings.get(name):
            return f"no {'further ' * (entry['position'] != '0')}{_last_word(name)}"
        return f"no {self.key(name)}"

    def value(self, name: str, value: Any, digits: int = 6) -> str:
        """Return a value of a column as text."""
        text = value_text(value)
        if (name, text) in self.texts:
            return self.texts[name, text]
        if name == VARIANT:
            return text or NO_VARIANT
        if (name, text) == (EXCHANGE_COLUMN, "persyn"):
            text = self.local_sgd
        if _is_self_explanatory(name) or (isinstance(value, str) and self._is_list(name)):
            spelled = NAME_SEPARATOR.join(map(_spell, text.split(NAME_SEPARATOR)))
            return f"no {self.key(name)}" if text in {"none", EMPTY_LIST} else spelled
        if name == TOKENS_COLUMN and self._is_length(name) and is_number(value):
            text = format_tokens(value, digits)
        elif isinstance(value, float) and not is_missing(value):
            return repr(float(f"{value:.{digits}g}")).removesuffix(".0")
        if name.endswith(".widths") and re.fullmatch(r"\[\d+(, \d+)*\]", text):
            return text[1:-1].replace(", ", "-")
        return text

    def phrase(self, name: str, value: Any, digits: int = 6) -> str:
        """Return a label for a value that can stand alone: "Adam", "momentum 0.9", "4 ranks"."""
        text = self.value(name, value, digits)
        if (name, value_text(value)) in self.texts:
            return text
        if is_missing(value) or value is False:
            return self._absence(name)
        if (
            _is_self_explanatory(name)
            or self.headings.get(name) == ""
            or (isinstance(value, str) and self._is_list(name))
        ):
            return text
        if name == "world_size" and name not in self.headings:
            return f"{text} rank{'s' * (value != 1)}"
        if self._is_length(name) and name not in self.headings and is_number(value):
            return f"{text} {_LENGTH_UNITS.get(name, self.key(name))}"
        return self.key(name) if value is True else f"{self.key(name)} {text}"

    def _is_length(self, name: str) -> bool:
        return name == self.length_key or (name in _LENGTH_UNITS and not self.has_scripts)

    def settings(self, rows: Sequence[Mapping[str, Any]]) -> list[str]:
        """Return a unique label for each setting, given by its values. Numbers have three digits if that suffices."""
        names = [self._setting_label(row, 3) for row in rows]
        times = Counter(names)
        names = [
            self._setting_label(row, 12) if times[name] > 1 else name for name, row in zip(names, rows, strict=True)
        ]
        times = Counter(names)  # the user's labels may be equal
        return [f"{name} ({index})" if times[name] > 1 else name for index, name in enumerate(names, 1)]

    def _setting_label(self, row: Mapping[str, Any], digits: int) -> str:
        unnamed = {name for name, value in row.items() if value is None and name.endswith(".name") and len(row) > 1}
        present = [name for name, value in row.items() if not (is_missing(value) or name in unnamed)] or list(row)[:1]
        parts = []
        for before, name in zip(["", *present], present, strict=False):
            rate = (before, name) == ("config.optimizer.name", "config.optimizer.lr") and name not in self.headings
            labels = self
            if name == EXCHANGE_COLUMN and any(key in row for key in OUTER_STEP_COLUMNS):
                outer = name_local_sgd(*map(row.get, OUTER_STEP_COLUMNS))
                labels = replace(self, local_sgd=outer) if outer != name_local_sgd(None, None) else self
            parts.append((labels.value if rate else labels.phrase)(name, row[name], digits))
        return ", ".join(parts)


def format_tokens(count: float, digits: int = 3) -> str:
    """Write a count as papers on language models do: 500M, 2B, 1.4T."""
    rounded = float(f"{count:.{digits}g}")
    for unit, letter in ((1e12, "T"), (1e9, "B"), (1e6, "M"), (1e3, "k")):
        if rounded >= max(unit, 1e4):
            return f"{rounded / unit:.12g}{letter}"
    return f"{count:.12g}"


def _is_self_explanatory(name: str) -> bool:
    """Return whether a column's values are understandable without its key."""
    return name == VARIANT or name.endswith((".name", ".activation"))


def _last_word(name: str) -> str:
    """Return the last word of a column's key."""
    words = [word for word in column_title(name).removesuffix(".name").split(".") if not word.isdecimal()] or [name]
    return "ranks" if name == "world_size" else words[-1].replace("_", " ")
