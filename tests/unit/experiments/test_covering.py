"""The sample of the experiment on defaults has every pair of choices."""

from itertools import combinations, product

from tests.stress.defaults.covering import covering


def test_all_pairs_meet_in_few_rows_but_for_those_that_are_kept_apart():
    axes, apart = ["abcd", "efg", "hij", "kl", "m"], {frozenset("ae"), frozenset("hm")}
    rows = covering(axes, apart)
    met = {frozenset(pair) for row in rows for pair in combinations(row, 2)}
    assert met == {frozenset(pair) for row in product(*axes) for pair in combinations(row, 2)} - apart
    assert len(rows) <= 18
