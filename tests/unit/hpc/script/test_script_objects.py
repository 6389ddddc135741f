"""A resumed script finds what its containers hold as an uninterrupted one would."""

import copy
import random
from collections import OrderedDict, defaultdict, deque
from types import SimpleNamespace
from typing import NamedTuple

import numpy as np
import pytest
import torch
from devices import DEVICE
from script_attempts import attempt
from torch import nn

import structlearn
from structlearn.hpc.runtime.errors import RunError
from structlearn.hpc.script.script_objects import ScriptObjects, restore
from structlearn.tasks.batch_tree import map_tensors

pytestmark = pytest.mark.device_ci


class Pair(NamedTuple):
    tensor: torch.Tensor
    number: int


def resumed_and_whole(tmp_path, script):
    """Return the results of a script that is resumed after each of its first two epochs, and of an undisturbed one."""
    ends = [attempt(tmp_path / "run", script, rung) for rung in (1, 2, 0)]
    assert ends[:2] == ["rung", "rung"]
    return ends[2], attempt(tmp_path / "whole", script)


def round_trip(run_dir, saved, into):
    attempt(run_dir, lambda: structlearn.job().save(**saved))
    return attempt(run_dir, lambda: structlearn.job().load(**into))


def test_parameters_models_and_optimizers_in_containers_train_on(tmp_path):
    def script():
        torch.manual_seed(0)
        nets = {"first": nn.Linear(3, 3), "rest": [nn.Sequential(nn.BatchNorm1d(3), nn.Linear(3, 1))]}
        scale, shift = nn.Parameter(torch.ones(1)), torch.zeros(1, requires_grad=True)
        optimizer = torch.optim.Adam([*nets["first"].parameters(), *nets["rest"][0].parameters(), scale, shift], 0.1)
        scheduler, scaler = (
            torch.optim.lr_scheduler.StepLR(optimizer, 1),
            torch.amp.GradScaler(DEVICE.type, 4, 2, 0.5, 1),
        )
        generator, noise, total, counts = (
            torch.Generator().manual_seed(1),
            random.Random(1),
            torch.zeros(1),
            np.zeros(2),
        )
        state = {
            "tools": (optimizer, scheduler, scaler),
            "extra": [scale, {"deep": (shift, Pair(total, 0))}],
            "other": OrderedDict(counts=counts, generators=deque([generator, noise])),
        }
        for _ in structlearn.job().epochs(4, nets=nets, **state):
            outputs = nets["rest"][0](nets["first"](torch.randn(8, 3, generator=generator)))
            loss = (scale * outputs + shift - noise.random()).square().mean()
            optimizer.zero_grad()
            scaler.scale(loss).backward()
            scaler.step(optimizer)
            scaler.update()
            scheduler.step()
            total += loss.detach()
            counts += 1
        return scale.item(), shift.item(), total.item(), counts.tolist(), scaler.get_scale()

    resumed, whole = resumed_and_whole(tmp_path, script)
    assert resumed == whole
    assert whole[3:] == ([4, 4], 64)


def test_an_entry_that_the_script_has_replaced_does_not_overwrite_what_it_began_as(tmp_path):
    def script():
        model, start, defaults = nn.Linear(1, 1, bias=False), torch.zeros(1), {"rate": 1}
        nn.init.zeros_(model.weight)
        best = {"weights": model.state_dict(), "model": model, "position": start, "options": defaults}
        sums = [torch.zeros(1)] * 2
        for epoch in structlearn.job().epochs(3, best=best, sums=sums, model=model):
            model.weight.data += 1
            if epoch == 0:
                best |= {"weights": copy.deepcopy(model.state_dict()), "model": copy.deepcopy(model)}
            best |= {"position": best["position"] + 1, "options": {"rate": 5}}
            sums[:] = sums[0] + 1, sums[1] + 2
        tensors = model.weight, best["weights"]["weight"], best["model"].weight, start, best["position"], *sums
        return [tensor.item() for tensor in tensors], defaults, best["options"]

    resumed, whole = resumed_and_whole(tmp_path, script)
    assert resumed == whole == ([3, 1, 1, 0, 3, 3, 6], {"rate": 1}, {"rate": 5})


def test_containers_grow_and_tensors_change_their_shapes_and_types(tmp_path):
    def script():
        table, window = nn.Parameter(torch.zeros(1)), deque(maxlen=2)
        lists = defaultdict(lambda: defaultdict(list))
        state = {"table": table, "mean": torch.tensor(0), "array": np.zeros(0), "gone": 1}
        for epoch in structlearn.job().epochs(3, state=state, window=window, lists=lists):
            table.data = torch.cat([table.data, torch.ones(1)])
            window.append(torch.tensor(epoch))
            lists["loss"][epoch].append(epoch)
            state.pop("gone", None)
            state |= {"mean": state["mean"] + 0.5, "array": np.append(state["array"], epoch)}
            if epoch == 0:
                state["new"] = state["tied"] = nn.Parameter(torch.ones(1, dtype=torch.float64))
        return repr((state, window, dict(lists))), state["table"] is table, state["new"] is state["tied"]

    resumed, whole = resumed_and_whole(tmp_path, script)
    assert resumed == whole
    assert whole[1:] == (True, True)


def test_without_notes_entries_are_restored_in_place_unless_that_overwrites_another():
    """The first release of checkpoints has no notes."""
    model, shared, extra = nn.Linear(1, 1, bias=False), torch.zeros(1), nn.Parameter(torch.zeros(1))
    objects = {"best": {"weights": model.state_dict()}, "others": [shared, shared, extra], "model": model}
    states = {
        "best": {"weights": {"weight": torch.tensor([[1.0]])}},
        "others": [torch.ones(1), torch.ones(1), torch.ones(1)],
        "model": {"weight": torch.tensor([[2.0]])},
    }
    restore(objects, map_tensors(torch.Tensor.cpu, states), {})  # as a checkpoint gives them
    assert (model.weight.item(), objects["best"]["weights"]["weight"].item(), extra.item()) == (2, 1, 1)
    assert list(map(id, objects["others"])) == [id(shared), id(shared), id(extra)]


def test_a_new_tensor_goes_to_the_device_of_the_one_that_it_replaces():
    objects, before = ScriptObjects(), {"average": [torch.zeros(1)]}
    objects.remember(before)
    before["average"][0] = torch.ones(1)
    after = {"average": [torch.zeros(1, device="meta")]}
    restore(after, *objects.state_dict(before))
    assert after["average"][0].is_meta


def test_load_restores_bare_tensors_and_returns_what_does_not_fit(tmp_path):
    saved = {"best": torch.tensor(0.5), "grown": torch.ones(3), "array": np.ones(3), "pair": Pair(torch.ones(1), 7)}
    into = {"best": torch.tensor(0), "grown": nn.Parameter(torch.zeros(1)), "array": np.zeros(1)}
    into["pair"] = Pair(torch.zeros(1), 0)
    loaded = round_trip(tmp_path, saved, into)
    assert (into["best"].item(), into["grown"].tolist(), into["pair"].tensor.item()) == (0.5, [1, 1, 1], 1)
    assert (loaded["array"].tolist(), loaded["pair"].number) == ([1, 1, 1], 7)
    with pytest.raises(RunError, match="array cannot take its saved state in place"):
        attempt(tmp_path, lambda: list(structlearn.job().epochs(1, array=np.zeros(1))))


def test_load_restores_in_place_what_was_saved_as_a_copy(tmp_path):
    def script():
        job, average = structlearn.job(), torch.zeros(1)
        job.load(state={"average": average})
        average += 1
        job.save(state={"average": average.clone()})
        return average.item()

    assert [attempt(tmp_path, script) for _ in range(3)] == [1, 2, 3]


def test_an_object_gets_its_state_dict_whole_whatever_its_shapes(tmp_path):
    class Owner:
        def __init__(self, state):
            self.state = state

        def state_dict(self):
            return self.state

        def load_state_dict(self, state):
            self.state = state

    state = {"state": {0: {"step": torch.ones(2)}}, "param_groups": [], "methods": {"a": [None, "b", 1.5, {}]}}
    bare, nested = (Owner({"state": {0: {"step": torch.ones(5)}}}) for _ in range(2))
    round_trip(tmp_path, {"bare": Owner(state), "nested": [Owner(state)]}, {"bare": bare, "nested": [nested]})
    assert repr(bare.state) == repr(nested.state) == repr(state)


def test_what_could_not_be_restored_is_refused(tmp_path):
    def grow():
        models = []
        for _ in structlearn.job().epochs(1, models=models):
            models += [nn.Linear(1, 1)]

    with pytest.raises(TypeError, match=r"models\[0\]: a resumed script would lack this Linear"):
        attempt(tmp_path / "a", grow)
    with pytest.raises(RunError, match=r"has a Linear as models\[0\]"):
        round_trip(tmp_path / "b", {"models": [nn.Linear(1, 1)]}, {"models": []})
    for item in (SimpleNamespace(a=1), (torch.ones(1), 2)):
        with pytest.raises(TypeError, match="cannot be restored in place"):
            attempt(tmp_path / "c", lambda item=item: list(structlearn.job().epochs(1, item=item)))


@pytest.mark.gpu
@pytest.mark.parametrize("default_device", ["cpu", "cuda"])
def test_tensors_in_containers_stay_on_the_gpu_and_train_on(tmp_path, default_device):
    def script():
        extra = [torch.ones(2, device="cuda", requires_grad=True)]
        averages = {"in place": torch.zeros(2, device="cuda")}
        optimizer = torch.optim.SGD(extra, 0.1, momentum=0.9)
        for _ in structlearn.job().epochs(4, optimizer=optimizer, extra=extra, averages=averages):
            optimizer.zero_grad()
            extra[0].square().sum().backward()
            optimizer.step()
            averages["in place"].lerp_(extra[0].detach(), 0.5)
            averages["added later"] = averages.get("added later", 0) + extra[0].detach()
        return torch.cat([*extra, *averages.values()]).tolist()

    with torch.device(default_device):
        resumed, whole = resumed_and_whole(tmp_path, script)
    assert resumed == whole


def test_an_optimizers_state_keeps_a_dtype_that_its_weights_do_not_have(tmp_path):
    weight = nn.Parameter(torch.ones(3, dtype=torch.bfloat16))
    saved, resumed = torch.optim.SGD([weight]), torch.optim.SGD([weight])
    saved.state[weight]["master"] = torch.full((3,), 1.001)
    round_trip(tmp_path, {"optimizer": saved}, {"optimizer": resumed})
    torch.testing.assert_close(resumed.state[weight]["master"], saved.state[weight]["master"], rtol=0, atol=0)
