"""The rules that classify a call stack name modules and functions as text, which a rename would silently break."""

from pkgutil import resolve_name

from structlearn.hpc.runtime.stack_activity import _ACTIVITY_RULES


def test_every_rule_names_code_that_exists() -> None:
    for _, *names in _ACTIVITY_RULES:
        for name in names:
            assert resolve_name(name)
