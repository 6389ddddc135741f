"""Each check of the simulated devices fails for a deliberate fault, and passes once that is corrected."""

import copy
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta

import pytest
import torch
from devices import ON_CUDA, SIMULATED, host_waits
from torch import distributed, nn

import structlearn
from structlearn import methods
from structlearn.torch_utils.delayed_read import DelayedRead

pytestmark = [
    pytest.mark.gpu,
    pytest.mark.skipif(ON_CUDA and not SIMULATED, reason="these faults are races on a real GPU"),
    pytest.mark.skipif(SIMULATED and torch.cuda.device_count() < 4, reason="CUDA_VISIBLE_DEVICES hides devices"),
]


def ones(*shape, device="cuda"):
    return torch.ones(shape, device=device)


def fused_step_with_another_layout():
    weight = nn.Parameter(ones(2, 3))
    weight.grad = ones(3, 2).T
    torch.optim.Adam([weight], fused=True).step()


REFUSED = {
    "a CPU operand": (lambda: ones(2) + torch.ones(2), "cuda:0 and cpu"),
    "a CPU result": (lambda: torch.zeros(()).add_(ones()), "cuda:0 and cpu"),
    "a CPU scalar in a list": (lambda: torch.stack([ones(), torch.ones(())]), "cuda:0 and cpu"),
    "a CPU tensor in foreach": (lambda: torch._foreach_add_([ones(2)], [torch.ones(2)]), "cuda:0 and cpu"),
    "device indices of a CPU tensor": (lambda: torch.ones(2)[ones(1).long()], "cuda:0 and cpu"),
    "two devices": (lambda: ones(2) + ones(2, device="cuda:1"), "cuda:0 and cuda:1"),
    "a missing device": (lambda: ones(2, device="cuda:8"), "invalid device ordinal"),
    "NumPy": (lambda: torch._C.TensorBase.numpy(ones(2)), "can't convert cuda:0"),
    "a CPU generator": (lambda: ones(2).random_(generator=torch.Generator()), "'cuda' device type for generator"),
    "a device generator": (lambda: torch.rand(2, generator=torch.Generator("cuda")), "'cpu' device type"),
    "the CPU's random state": (lambda: torch.cuda.set_rng_state(torch.get_rng_state()), "wrong size"),
    "an integer product": (lambda: ones(2, 2).long() @ ones(2, 2).long(), "not implemented for 'Long'"),
    "device lengths": (lambda: nn.utils.rnn.pack_padded_sequence(ones(1, 1, 1), ones(1)), "1D CPU int64"),
    "fused Adam": (fused_step_with_another_layout, "same dtype, device, and layout"),
    "too much memory": (lambda: torch.empty(2**40, device="cuda"), "out of memory"),
}


@pytest.mark.parametrize(("fault", "message"), REFUSED.values(), ids=REFUSED)
def test_it_refuses_what_cuda_refuses(fault, message):
    with pytest.raises((RuntimeError, TypeError), match=message):
        fault()


NOT_SIMULATED = {
    "a function": lambda: torch._C._distributed_c10d._hash_tensors([ones(1)]),
    "the allocator": lambda: torch._C.StorageBase.__new__(torch.UntypedStorage, 4, device="cuda"),
}


@pytest.mark.skipif(not torch.version.cuda, reason="the CPU build has no bindings for GPU libraries")
@pytest.mark.parametrize("call", NOT_SIMULATED.values(), ids=NOT_SIMULATED)
def test_a_call_into_the_replaced_gpu_libraries_raises_an_error(call):
    with pytest.raises(NotImplementedError, match="is not simulated"):
        call()


LAYERS = {
    "convolution": (nn.Sequential(nn.Conv2d(2, 4, 3), nn.BatchNorm2d(4), nn.MaxPool2d(2)), torch.randn(3, 2, 6, 6)),
    "attention": (nn.TransformerEncoderLayer(8, 2, 16, dropout=0.0), torch.randn(4, 3, 8)),
    "lstm": (nn.LSTM(3, 5, 2), torch.randn(4, 2, 3)),
    "gru": (nn.GRU(3, 5, 2), torch.randn(4, 2, 3)),
    "sparse embedding": (nn.Embedding(9, 3, sparse=True), torch.tensor([[1, 4, 1]])),
}


@pytest.mark.parametrize(("layer", "inputs"), LAYERS.values(), ids=LAYERS)
def test_outputs_and_gradients_are_those_of_the_cpu(layer, inputs):
    results = {}
    for device in ("cpu", "cuda:1"):
        model = copy.deepcopy(layer).to(device)
        output = model(inputs.to(device))[0]
        output.sin().sum().backward()
        results[device] = [output, *(parameter.grad.to_dense() for parameter in model.parameters())]
        assert {str(value.device) for value in results[device]} == {device}
    torch.testing.assert_close(results["cuda:1"], results["cpu"])


def test_a_device_has_a_generator_of_its_own():
    on_cpu, on_device = torch.get_rng_state(), torch.cuda.get_rng_state()
    first = nn.functional.dropout(ones(100))
    assert torch.equal(torch.get_rng_state(), on_cpu)
    assert not torch.equal(nn.functional.dropout(ones(100)), first)
    torch.cuda.set_rng_state(on_device)
    assert torch.equal(nn.functional.dropout(ones(100)), first)


RANK = """
import torch
from concurrent.futures import ThreadPoolExecutor
torch.cuda.set_device(1)
assert torch.ones(2, device="cuda").device.index == 1
print("on its own device")
"""


@pytest.mark.parametrize(
    "fault",
    [
        "torch.ones(1).to('cuda:0')",
        "torch.cuda.mem_get_info(0)",
        "ThreadPoolExecutor().submit(lambda: torch.cuda.Event().record()).result()",  # a thread starts on device 0
    ],
)
def test_a_rank_that_touches_another_device_fails(fault, environment):
    command = [sys.executable, "-c", RANK + fault]
    done = subprocess.run(command, env=environment | {"LOCAL_RANK": "1"}, capture_output=True, text=True, check=False)
    assert done.stdout == "on its own device\n"
    assert "a rank on cuda:1 touches cuda:0" in done.stderr


def test_a_forked_process_cannot_use_the_device(environment):
    program = "import os, torch; x = torch.ones(1, device='cuda'); os.wait() if os.fork() else x.add_(1)"
    done = subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)
    assert "forked subprocess" in done.stderr


def test_allocated_bytes_and_their_peak_are_counted_for_each_device():
    torch.cuda.reset_peak_memory_stats(2)
    values = ones(1000, device="cuda:2")
    view = (values * 2)[:1]  # the fault: a small view keeps a large tensor alive
    del values
    assert (torch.cuda.memory_allocated(2), torch.cuda.max_memory_allocated(2)) == (4000, 8000)
    view = view.clone()
    torch.cuda.reset_peak_memory_stats(2)
    assert (torch.cuda.memory_allocated(2), torch.cuda.max_memory_allocated(2)) == (4, 4)
    torch.arange(10.0, out=view.resize_(0))
    assert (torch.cuda.memory_allocated(2), torch.cuda.memory_allocated(3)) == (40, 0)


def poll():
    event = torch.cuda.current_stream().record_event()
    assert [event.query(), event.query()] == [False, True]


SYNCHRONIZATIONS = {
    "device": torch.cuda.synchronize,
    "stream": lambda: torch.cuda.current_stream().synchronize(),
    "event": lambda: torch.cuda.current_stream().record_event().synchronize(),
    "poll": poll,
    "a later read": lambda: ones().item(),
}


@pytest.mark.parametrize("synchronize", SYNCHRONIZATIONS.values(), ids=SYNCHRONIZATIONS)
def test_a_non_blocking_copy_arrives_only_at_a_synchronization(synchronize):
    values = ones(3)
    copied = values.to("cpu", non_blocking=True)
    values.zero_()
    assert copied.isnan().all()
    synchronize()
    assert copied.tolist() == [1, 1, 1]


def test_an_earlier_event_or_another_stream_does_not_deliver_a_copy():
    side = torch.cuda.Stream()
    too_early = side.record_event()
    with torch.cuda.stream(side):
        copied = ones(1).to("cpu", non_blocking=True)
    too_early.synchronize()
    torch.cuda.current_stream().synchronize()
    assert copied.isnan()
    torch.cuda.current_stream().wait_stream(side)
    torch.cuda.current_stream().synchronize()
    assert copied == 1


def test_the_product_would_read_no_values_without_its_wait(monkeypatch):
    assert DelayedRead(ones(2)).read() == [1, 1]
    monkeypatch.setattr(torch.cuda.Event, "synchronize", lambda _: None)
    assert torch.tensor(DelayedRead(ones(2)).read()).isnan().all()


def test_pinned_memory_must_not_change_during_its_copy_to_the_device():
    pinned = torch.ones(4).pin_memory()
    pinned.cuda(non_blocking=True)
    torch.cuda.synchronize()
    pinned += 1
    pinned.cuda(non_blocking=True)
    pinned += 1
    with pytest.raises(RuntimeError, match="16 bytes of pinned memory were overwritten"):
        torch.cuda.synchronize()


WAITS = {
    "item": (1, lambda x: x.sum().item()),
    "device": (1, lambda _: torch.cuda.synchronize()),
    "accelerator": (1, lambda _: torch.accelerator.synchronize()),
    "stream": (1, lambda _: torch.cuda.current_stream().synchronize()),
    "event": (1, lambda _: torch.cuda.current_stream().record_event().synchronize()),
    "a CPU value at indices": (1, lambda x: x.__setitem__(x.long(), torch.tensor(1.0))),
    "copy to the host": (1, lambda x: x.cpu()),
    "copy to pageable memory": (1, lambda x: torch.empty(4).copy_(x, non_blocking=True)),
    "copy to the device": (1, lambda _: torch.tensor([1.0], device="cuda")),
    "mask": (1, lambda x: x[x > 0]),
    "CPU indices": (1, lambda x: x[torch.arange(2)]),
    "backward pass": (1, lambda x: torch.ones(4, requires_grad=True).cuda(non_blocking=True).backward(x)),
    "a number at indices": (0, lambda x: x.__setitem__(x.long(), 1.0)),  # torch calls index_fill_
    "CPU scalar": (0, lambda x: x * torch.tensor(2.0)),
    "non-blocking copies": (0, lambda x: x.to("cpu", non_blocking=True).cuda(non_blocking=True)),
}


@pytest.mark.parametrize(("expected", "operation"), WAITS.values(), ids=WAITS)
def test_the_hosts_waits_are_counted(expected, operation):
    with host_waits() as waits:
        operation(ones(4))
    assert waits.total() == expected


def test_synchronizing_waits_for_a_collective_that_another_rank_has_not_started(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    monkeypatch.setattr("simulated_cuda.collectives.DEADLOCK_S", 0.05)
    store, options = distributed.HashStore(), distributed.ProcessGroupNCCL.Options(_timeout=timedelta(seconds=60))
    with ThreadPoolExecutor(2) as pool:
        first, second = pool.map(lambda rank: distributed.ProcessGroupNCCL(store, rank, 2, options), range(2))
    with pytest.raises(ValueError, match="must be CUDA"):
        first.allreduce([torch.ones(1)])
    values = ones(1)
    work = first.allreduce([values])
    with pytest.raises(RuntimeError, match="deadlock"):
        torch.cuda.synchronize()
    second.allreduce([ones(1)]).wait()
    work.wait()
    torch.cuda.synchronize()
    assert values.item() == 2


@pytest.mark.placed
def test_a_tests_tensors_are_placed_and_the_products_are_not():
    run = structlearn.prepare(nn.Linear(2, 2), methods.ema())
    assert run.model(torch.ones(1, 2)).is_cuda

    def as_product(expression):
        return eval(compile(expression, structlearn.__file__, "eval"), {"torch": torch, "x": torch.ones(2)})

    for fault in ("x + torch.ones(2)", "torch.nn.Linear(2, 2)(x)", "torch.equal(x, x.cpu())", "x.numpy()"):
        with pytest.raises((RuntimeError, TypeError), match="cuda:0"):
            as_product(fault)
