"""Trial copies of a model do not wait for the garbage collector."""

import gc
import weakref

from tiny_transformers import transformer

from structlearn.structure import Structure, trial_cut


def test_trial_copies_are_freed_at_once(monkeypatch):
    model, example = transformer("plain")
    copied, copy_model = [], trial_cut.copy_model

    def watched(*arguments, **options):
        copy = copy_model(*arguments, **options)
        copied.extend(map(weakref.ref, copy.modules()))
        return copy

    monkeypatch.setattr(trial_cut, "copy_model", watched)
    gc.disable()
    try:
        Structure(model, example, ("channels", "heads", "blocks"))
        assert copied
        assert not [module() for module in copied if module() is not None]
    finally:
        gc.enable()
