"""Make a model survive its cuts: find the attributes that must follow a set, and the sets that cannot be cut.

A trace shows how tensors depend on each other, but not where a size such as `num_heads` comes from. So a copy is cut
and run. Where it fails, the running modules' integers that are multiples of a nearby set's width are tried at the new
width, the fewest first. If none helps, the set is coupled with another, or else fixed. This needs no knowledge of a
module's class, and it also finds sizes that are only compared, or passed to another library.
"""

import copy
from collections import Counter
from collections.abc import Collection, Iterator
from dataclasses import replace
from itertools import combinations, islice, product
from typing import Any, Final, NamedTuple

import numpy as np
from torch import nn

from structlearn.structure.coupled_sets import Layout
from structlearn.structure.reasons import Reason
from structlearn.structure.residual_blocks import is_inside
from structlearn.structure.size_attributes import AttributePlace, SizeAttribute, integer_attributes
from structlearn.structure.state_sizes import with_layer_state
from structlearn.structure.trial_cut import Failure, TrialCut

MAX_GUESSES: Final = 200
"""The combinations of one module's attributes that are tried."""
MAX_SUSPECTS: Final = 6
"""The sets that are tried one by one as the cause of a failure: those that were used last before it."""
MAX_ROUNDS: Final = 4
"""How often the two trials are made at most, until neither changes an attribute."""

Guess = dict[AttributePlace, int]
"""For attributes, the set that each follows. A set is given by one of its labels, which outlasts its name."""


class _Tripwire(int):
    """A value that changes the course of a forward pass that reads it, even if only to compare it."""

    def __eq__(self, other: object) -> bool:
        raise ValueError("an attribute was compared")

    def __ne__(self, other: object) -> bool:
        return not self == other

    __hash__ = int.__hash__


class SearchResult(NamedTuple):
    """The sets that survive a cut, and what they need."""

    layout: Layout
    attributes: list[SizeAttribute]
    failed: dict[str, str]
    """The sets of plain channels that had to be fixed, each with what went wrong."""


def search(model: nn.Module, arguments: tuple[Any, ...], layout: Layout, *, extended: bool = False) -> SearchResult:
    """Try cuts on copies of a model until they run. `extended` allows sets with that trait."""
    return _Search(model, arguments, extended=extended).run(layout)


def trial_widths(layout: Layout, number: int) -> dict[str, int]:
    """Return widths at which sets of one size differ. Any six in a row differ in at least one of the two trials."""
    seen, widths = Counter[int](), {}
    for name, units in layout.sets.items():
        removed = ((1, 2), (2, 0, 1) if len(units) > 2 else (1, 0))[number]
        widths[name] = max(1, len(units) - removed[seen[len(units)] % len(removed)])
        seen[len(units)] += 1
    return widths


def _is_later(after: Failure | None, before: Failure) -> bool:
    return after is None or len(after.history) > len(before.history)


class _Search:
    def __init__(self, model: nn.Module, arguments: tuple[Any, ...], *, extended: bool) -> None:
        self._model, self._arguments, self._extended = model, arguments, extended
        self._modules = dict(model.named_modules())
        self._integers: dict[str, dict[AttributePlace, int]] = {}
        self._follows: Guess = {}
        self._dropped: set[tuple[AttributePlace, int]] = set()
        """The guesses that have passed one trial, but not the other. They are tried last."""
        self._failed: dict[str, str] = {}
        self._last_remedy = 0

    def run(self, layout: Layout) -> SearchResult:
        number = passed = rounds = 0
        while layout.sets and passed < (2 if self._follows or any(layout.traits.values()) else 1):
            known = dict(self._follows)
            trial = self._trial(layout, number)
            failure = self._repair(trial)
            while failure is not None:
                trial, failure = self._change_sets(trial, failure, number)
            passed = passed + 1 if trial.layout is layout and known == self._follows else 1
            self._dropped |= known.items() - self._follows.items()
            rounds = rounds + 1 if trial.layout is layout else 0
            layout, number = trial.layout, 1 - number
            if rounds > 2 * MAX_ROUNDS:  # the trials ask for different attributes
                names = [name for label in self._follows.values() for name in self._set_of(layout, label)]
                layout = self._fixing(layout, names, Reason("no attribute gives their number"))
                self._follows = {}
        attributes = [
            SizeAttribute(place, name, self._value(place) // len(layout.sets[name]))
            for place, label in self._follows.items()
            for name in self._set_of(layout, label)
        ]
        return SearchResult(layout, attributes, self._failed)

    def _trial(self, layout: Layout, number: int) -> TrialCut:
        trial = TrialCut(self._model, self._arguments, layout, trial_widths(layout, number))
        self._write(trial, self._follows)
        return trial

    # --- attributes ---

    def _repair(self, trial: TrialCut) -> Failure | None:
        """Let attributes follow their sets for as long as that gets the trial further. Return its last failure."""
        failure = trial.run()
        while failure is not None:
            for module, guess in self._all_guesses(trial, failure):
                self._write(trial, guess)
                if self._gets_past(module, failure, later := trial.run()):
                    self._follows |= guess
                    failure = self._extend_to_class(trial, module, guess, later)
                    break
                self._undo(trial, guess)
            else:
                return failure
        return None

    def _all_guesses(self, trial: TrialCut, failure: Failure) -> Iterator[tuple[str, Guess]]:
        """Yield the guesses for the running modules, from the innermost on."""
        for module in failure.running[::-1]:
            options = self._options(trial.layout, module)
            if self._is_any_read(trial, options, failure):
                yield from ((module, each) for each in self._guesses(trial, options))
        for module in self._directly_called(trial.layout, failure):
            options = self._options(trial.layout, module)
            if self._is_any_read(trial, options, failure):
                # Its reshapes are checked only at its caller's end, so guesses that get that far go first.
                callers = [name for name in failure.running if not is_inside(name, module)]
                for passed in (*callers[-1:], module):
                    yield from ((passed, guess) for guess in self._guesses(trial, options))

    def _directly_called(self, layout: Layout, failure: Failure) -> list[str]:
        """Return the modules around the latest call that no hook has seen, as in `self.attention.forward(x)`."""
        if not self._extended or not failure.history:
            return []
        seen = {call.name for call in layout.traced.calls}
        return [name for name in reversed(self._modules) if name not in seen and is_inside(failure.history[-1], name)]

    def _is_any_read(self, trial: TrialCut, places: Collection[AttributePlace], failure: Failure) -> bool:
        """Return whether a trial reads any of these attributes before it fails. If not, they are not the cause."""
        if not places:
            return False
        for place in places:
            place.write(trial.model, _Tripwire(-97))
        changed = trial.run() != failure
        self._undo(trial, places)
        return changed

    def _extend_to_class(self, trial: TrialCut, module: str, guess: Guess, failure: Failure | None) -> Failure | None:
        """Apply a module's guess to the others of its class, which saves a search in every layer."""
        if failure is None or any(place.module != module for place in guess):
            return failure
        layout, more = trial.layout, Guess()
        near, done = self._sets_near(layout, module), {module, *failure.history} - set(failure.running)
        for name in dict.fromkeys(call.name for call in layout.traced.calls):
            if type(self._modules[name]) is type(self._modules[module]) and name not in done:
                others, options = self._sets_near(layout, name), self._options(layout, name)
                for place, label in guess.items() if len(others) == len(near) else ():
                    twin, follows = replace(place, module=name), others[near.index(self._set_of(layout, label)[0])]
                    if follows in options.get(twin, ()) and twin not in self._follows:
                        more[twin] = int(layout.labels_of(follows)[0])
        self._write(trial, more)
        if more and ((later := trial.run()) is None or len(later.history) >= len(failure.history)):
            self._follows |= more
            return later
        self._undo(trial, more)
        return failure

    def _gets_past(self, module: str, before: Failure, after: Failure | None) -> bool:
        """Return whether a trial now fails later, and outside of a module or in a part that may have its own cause."""
        if after is None or len(after.history) <= len(before.history):
            return after is None
        inner = after.running[after.running.index(module) + 1 :] if module in after.running else None
        return inner is None or any(self._integers_of(each) or any(self._modules[each].children()) for each in inner)

    def _guesses(self, trial: TrialCut, options: dict[AttributePlace, list[str]]) -> Iterator[Guess]:
        """Yield choices of attributes, each with a set to follow: the fewest first."""
        layout = trial.layout
        is_cut = {name: trial.widths[name] < len(units) for name, units in layout.sets.items()}
        labels = {
            place: [int(layout.labels_of(name)[0]) for name in names if is_cut[name] or place in self._follows]
            for place, names in options.items()
        }
        for place, label in sorted(self._dropped, key=lambda each: each[1]):
            if label in labels.get(place, ()):
                labels[place] = [*(each for each in labels[place] if each != label), label]
        places = [place for place, each in labels.items() if each]
        choices = (
            dict(zip(chosen, sets, strict=True))
            for count in range(1, len(places) + 1)
            for chosen in combinations(places, count)
            for sets in product(*(labels[each] for each in chosen))
        )
        return (each for each in islice(choices, MAX_GUESSES) if not each.items() <= self._follows.items())

    def _options(self, layout: Layout, module: str) -> dict[AttributePlace, list[str]]:
        """Return the nearby sets that each integer of a module could follow: it counts their units or entries."""
        near, found = self._sets_near(layout, module) if self._integers_of(module) else [], {}
        for place, value in self._integers_of(module).items():
            per_unit = {name: value // len(layout.sets[name]) for name in near if value % len(layout.sets[name]) == 0}
            names = [
                name for name, count in per_unit.items() if any(each % count == 0 for each in layout.entries[name])
            ]
            if names:
                found[place] = sorted(names, key=lambda name: per_unit[name] not in {1, *layout.entries[name]})
        return found

    def _sets_near(self, layout: Layout, module: str) -> list[str]:
        """Return the sets on a module's input, and then those in its tensors."""
        inputs = next((call.inputs for call in layout.traced.calls if call.name == module), [])
        inside = [name for name, held in layout.tensors.items() if any(is_inside(each, module) for each in held)]
        return list(dict.fromkeys([*(name for labels in inputs for name in layout.sets_of(labels)), *inside]))

    def _integers_of(self, module: str) -> dict[AttributePlace, int]:
        if module not in self._integers:
            self._integers[module] = integer_attributes(module, self._modules[module])
        return self._integers[module]

    def _value(self, place: AttributePlace) -> int:
        return self._integers_of(place.module)[place]

    @staticmethod
    def _set_of(layout: Layout, label: int) -> list[str]:
        """Return the set of a label, or nothing if it has been fixed."""
        return layout.sets_of(np.array([label]))

    def _write(self, trial: TrialCut, guess: Guess) -> None:
        for place, label in guess.items():
            for name in self._set_of(trial.layout, label):
                place.write(trial.model, self._value(place) * trial.widths[name] // len(trial.layout.sets[name]))

    def _undo(self, trial: TrialCut, places: Collection[AttributePlace]) -> None:
        for place in places:
            place.write(trial.model, self._value(place))
        self._write(trial, self._follows)  # several modules may hold one configuration

    # --- sets ---

    def _change_sets(self, trial: TrialCut, failure: Failure, number: int) -> tuple[TrialCut, Failure | None]:
        """Couple or fix as few sets as get the trial further. Return the new trial and its failure."""
        layout, known = trial.layout, dict(self._follows)
        if self._extended and failure.running:  # a recurrent layer may have got a state of a hard-coded size
            traced = with_layer_state(self._model, failure.running[-1], layout.traced)
            if traced is not None:
                other = self._trial(Layout(traced), number)
                if _is_later(later := self._repair(other), failure):
                    return other, later
                self._follows = dict(known)
        module = next((each for each in failure.running[::-1] if any(self._modules[each].children())), "")
        remedies = list(enumerate(self._remedies(layout, failure)))
        for index, (couples, suspects) in sorted(
            remedies, key=lambda each: each[0] != self._last_remedy or not each[1][0]
        ):
            names = self._culprits(layout, suspects, failure, number) if self._extended and not couples else suspects
            changed = self._coupling(layout, names) if couples else self._fixing(layout, names, failure.problem)
            other = self._trial(changed, number)
            later = self._repair(other) if changed.sets else None
            if self._gets_past(module, failure, later) if couples else _is_later(later, failure):
                self._last_remedy = index
                self._failed |= {name: failure.problem.text for name in names if not (couples or layout.traits[name])}
                return other, later
            self._follows = dict(known)
        raise AssertionError("a model without sets passes")

    def _culprits(self, layout: Layout, suspects: list[str], failure: Failure, number: int) -> list[str]:
        """Return the suspects without those that need not be fixed to get past a failure; all if that does not help."""
        known = self._follows

        def helps(names: list[str]) -> bool:
            self._follows = dict(known)
            later = self._repair(self._trial(self._fixing(layout, names, failure.problem), number))
            self._follows = known
            return _is_later(later, failure)

        if len(suspects) < 2 or not helps(suspects):
            return suspects
        needed, waiting = suspects, [suspects]
        while waiting:
            part = waiting.pop()
            others = [name for name in needed if name not in part]
            if others and helps(others):
                needed = others
            elif len(part) > 1:
                waiting += [part[: len(part) // 2], part[len(part) // 2 :]]
        return needed

    def _remedies(self, layout: Layout, failure: Failure) -> Iterator[tuple[bool, list[str]]]:
        """Yield sets to couple (True) or to fix (False), from the mildest change to the harshest."""
        suspects: dict[str, None] = {}
        for module in dict.fromkeys([*failure.running[-1:], *failure.history[::-1]]):
            if len(suspects) < MAX_SUSPECTS and len(near := self._sets_near(layout, module)) <= MAX_SUSPECTS:
                suspects |= dict.fromkeys(sorted(near, key=lambda each: len(layout.tensors[each])))
        names = list(suspects)[:MAX_SUSPECTS]
        for heads in [each for each in names if "attention" in layout.traits[each]][:1]:
            fitting = [
                each for each in names if each != heads and len(layout.sets[each]) % len(layout.sets[heads]) == 0
            ]
            yield from ((True, [heads, each]) for each in fitting)
        pairs = combinations(names[:3], 2)  # the size of one may be taken from a tensor of the other
        yield from ((True, [one, other]) for one, other in pairs if len(layout.sets[one]) == len(layout.sets[other]))
        yield from ((False, [each]) for each in names)
        yield from ((False, names[:count]) for count in range(2, len(names) + 1))
        yield False, [name for name, traits in layout.traits.items() if traits]
        yield False, list(layout.sets)

    @staticmethod
    def _coupling(layout: Layout, names: list[str]) -> Layout:
        """Give each unit of the first set an equal part of the second."""
        traced, heads = replace(layout.traced, same=copy.deepcopy(layout.traced.same)), layout.labels_of(names[0])
        traced.same.unite(layout.labels_of(names[1]).reshape(len(heads), -1), heads[:, None])
        return Layout(traced)

    @staticmethod
    def _fixing(layout: Layout, names: list[str], problem: Reason) -> Layout:
        traced = replace(layout.traced, same=copy.deepcopy(layout.traced.same), why=list(layout.traced.why))
        text = f"the forward pass has a hard-coded size, or takes one from another layer: {problem.text}"
        for name in names:
            traced.fix(layout.labels_of(name), problem._replace(text=text))
        return Layout(traced)
