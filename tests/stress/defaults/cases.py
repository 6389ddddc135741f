"""The runs of this experiment: which keys they set, beside the defaults."""

from collections.abc import Iterator, Sequence
from functools import partial
from itertools import combinations, product
from typing import Any, Final, NamedTuple

from covering import covering

Values = dict[str, Any]


class Case(NamedTuple):
    """A run: its name within a part of the experiment, what it sets, and its number of ranks."""

    part: str
    name: str
    seed: int
    values: Values
    ranks: int = 1


SEEDS: Final = 3
DATA: Final[dict[str, Values]] = {
    "digits": {"data": {"name": "digits"}, "epochs": 10},
    "fashion": {"data": {"name": "fashion-mnist", "train_size": 10000, "validation": 0.1}, "epochs": 3},
}
MEETINGS: Final[dict[str, Values]] = {
    "sync": {"name": "sync"},
    "persyn": {"name": "persyn", "tau": 10},
    "gossip": {"name": "gossip", "rho": 0.1},
    "easgd": {"name": "easgd", "tau": 10},
    "downpour": {"name": "downpour", "tau": 10},
}
NORMED: Final = {"model": {"batch_norm": True}}
"""A network with BatchNorms, for methods that are on their scales."""

REGULARIZERS: Final = (
    *("dropout", "dropconnect", "input_noise", "weight_noise", "label_noise", "label_smoothing"),
    *("shade", "reve", "variational"),
)
ACTIVATIONS: Final = (
    *("relu", "relu6", "leaky_relu", "elu", "selu", "silu", "gelu", "tanh", "sigmoid", "identity"),
    "maxmin",
)

AXES: Final[dict[str, dict[str, Values]]] = {
    "optimizer": {
        name: {"optimizer": {"name": name}} for name in ("sgd", "adam", "adagrad", "rmsprop", "alrao", "alrao-adam")
    },
    "exchange": {"one rank": {}}
    | {
        f"{name}, {ranks} ranks": {"exchange": section, "ranks": ranks}
        for ranks in (2, 4)
        for name, section in MEETINGS.items()
    },
    "pruning": {
        "none": {},
        **{name: {"pruning": {"name": name}} for name in ("scala", "scalp", "norm", "shrinknets")},
        "bn_lasso": {"pruning": {"name": "bn_lasso"}, **NORMED},
    },
    "regularizers": {"none": {}, **{name: {"regularizers": [{"name": name}]} for name in REGULARIZERS}},
    "penalties": {
        "none": {},
        **{
            name: {"penalties": [{"name": name}]}
            for name in ("l2", "l1", "group_lasso", "reversed_group_lasso", "sparse_group_lasso")
        },
        "bn_lasso": {"penalties": [{"name": "bn_lasso"}], **NORMED},
    },
    "activation": {name: {"model": {"activation": name}} for name in ACTIVATIONS},
}
"""For each key its choices, the default first."""

OTHERS: Final = [{f"{axis}: {name}": each[name] for name in list(each)[1:]} for axis, each in AXES.items()]
"""For each key the choices that are not its default, by their names in the results."""
CHOICES: Final = {name: values for axis in OTHERS for name, values in axis.items()}
REFUSED: Final = {frozenset({"regularizers: shade", f"activation: {name}"}) for name in ("tanh", "sigmoid", "identity")}
"""Pairs that a configuration may not have."""

PLAIN: Final = "everything by default"


def merged(*parts: Values) -> Values:
    """Return values of which later ones add to sections, or replace them."""
    found: Values = {}
    for key, value in (item for part in parts for item in part.items()):
        both = isinstance(value, dict) and isinstance(found.get(key), dict)
        found[key] = {**found[key], **value} if both else value
    return found


def case(part: str, name: str, seed: int, *values: Values) -> Case:
    """Return a run that sets all of these values."""
    whole = merged(*values)
    return Case(part, name, seed, whole, whole.pop("ranks", 1))


def chosen(part: str, data: str, names: Sequence[str], seed: int, *more: Values) -> Case:
    """Return a run with some choices, and the defaults for all else."""
    values = (DATA[data], *more, *(CHOICES[name] for name in names))
    return case(f"{part}, {data}", " + ".join(names) or PLAIN, seed, *values)


def alone(data: str) -> Iterator[Case]:
    """Yield runs with no choice or one that is not the default."""
    for seed, names in product(range(SEEDS), [[], *([name] for name in CHOICES)]):
        yield chosen("alone", data, names, seed)


def short() -> Iterator[Case]:
    """Yield one seed of each choice on up to two ranks, and of `auto` and `budget`. They take the newest defaults."""
    auto, budget = {"optimizer": {"name": "auto"}}, {"pruning": {"name": "budget", "flops": 0.25}}
    more = {PLAIN: {}, "optimizer: auto": auto, "pruning: budget": budget, "auto + budget": auto | budget}
    for name, values in (more | CHOICES).items():
        if values.get("ranks", 1) <= 2:
            yield case("short", name, 0, DATA["digits"], values)


def pairs(data: str) -> Iterator[Case]:
    """Yield runs with each pair of choices that are not defaults."""
    for axes in combinations(OTHERS, 2):
        for names in product(*axes):
            yield chosen("pairs", data, names, 0)


def together(data: str) -> Iterator[Case]:
    """Yield runs with no choice, and with up to six at once, among which each pair of choices meets."""
    quicker = {"data": {"batch_size": 64}} if data == "fashion" else {}  # about as many steps as on the digits
    for seed, names in product(range(SEEDS), [[], *covering([list(axis) for axis in OTHERS], REFUSED)]):
        yield chosen("together", data, names, seed, quicker)


BESIDE: Final[dict[str, Values]] = {
    "nothing": {},
    "dropout": {"regularizers": [{"name": "dropout"}]},
    "batch norm": NORMED,
    "shade": {"regularizers": [{"name": "shade"}]},
}
RATES: Final = (0.001, 0.01, 0.03, 0.1, 0.3, 1.0)
"""Rates of SGD, without momentum, of which the best is compared with Alrao."""


def rates() -> Iterator[Case]:
    """Yield runs with Alrao, and with SGD at each rate."""
    for seed, activation, (method, section) in product(range(5), ("relu", "maxmin", "tanh", "gelu"), BESIDE.items()):
        net = {"model": {"activation": activation}}
        for name in ("one rank", "sync, 2 ranks", "persyn, 2 ranks", "gossip, 2 ranks"):
            half = {} if name == "one rank" else {"data": {"batch_size": 16}}  # as many steps as one rank makes
            values = (DATA["digits"], net, section, AXES["exchange"][name], half, {"optimizer": {"name": "alrao"}})
            yield case("rates", f"{activation}, {method}: alrao, {name}", seed, *values)
        for rate in RATES:
            sgd = {"optimizer": {"name": "sgd", "lr": rate, "momentum": 0.0}}
            yield case("rates", f"{activation}, {method}: sgd, {rate:g}", seed, DATA["digits"], net, section, sgd)


PARTS: Final = {
    **{f"{part.__name__}-{data}": partial(part, data) for part in (alone, together) for data in DATA},
    "pairs-digits": partial(pairs, "digits"),
    "rates": rates,
    "short": short,
}
