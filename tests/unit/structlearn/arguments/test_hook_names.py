"""Whether a method is a misspelled hook depends on its class alone."""

import runpy

import pytest

from structlearn.arguments.hook_names import uncalled_hook_problem

CLASS = "class Mine:\n    def befor_step(self): ...\n"


def problem(folder, source, neighbor=""):
    (folder / "mine.py").write_text(source)
    (folder / "neighbor.py").write_text(neighbor)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("__main__.__file__", str(folder / "mine.py"), raising=False)
        return uncalled_hook_problem(runpy.run_path(str(folder / "mine.py"))["Mine"], ["before_step"])  # noqa: TID251


def test_a_comment_or_a_string_does_not_turn_the_check_off(tmp_path):
    mention = "# Mine().befor_step()\ntext = 'Mine().befor_step()'\n"
    found = problem(tmp_path, CLASS + mention, mention)
    assert "did you mean before_step?" in found
    assert 'not_hooks = ["befor_step"]' in found


@pytest.mark.parametrize(
    "addition",
    [
        "not_hooks = ['befor_step']",
        "def before_step(self): [self.befor_step() for _ in range(2)]",
        "def before_step(self): getattr(self, 'befor_step')()",
        "size = property(lambda self: self.befor_step())",
    ],
    ids=["declared", "nested", "getattr", "property"],
)
def test_a_class_may_use_such_a_method_or_declare_it(tmp_path, addition, caplog):
    assert (problem(tmp_path, f"{CLASS}    {addition}\n"), caplog.text) == ("", "")


def test_a_call_from_outside_the_class_does_not_turn_the_check_off(tmp_path):
    assert "not_hooks" in problem(tmp_path, CLASS, "from mine import Mine\nMine().befor_step()")


def test_a_method_that_only_names_itself_is_no_helper(tmp_path):
    assert "before_step" in problem(tmp_path, "class Mine:\n    def befor_step(self): self.inner.befor_step()\n")
