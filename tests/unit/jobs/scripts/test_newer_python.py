"""A script may run in a newer Python than structlearn does."""

from structlearn.jobs.scripts.script_options import find_script_options


def test_the_options_of_a_script_with_lazy_imports_are_found():
    source = b"lazy import argparse\nif True:\n    lazy from os import path\nlazy = argparse.ArgumentParser()\n"
    options, _ = find_script_options(source + b"lazy.add_argument('--lr', default=0.1)\n")
    assert [(option.dest, option.default) for option in options] == [("lr", 0.1)]
