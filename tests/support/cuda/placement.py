"""Put what a test creates on the device, as a user's script would with ``.cuda()``.

``torch.set_default_device`` would also move the tensors that the product creates without a device, and so hide the
most common fault. Here the caller decides:

- A tensor that test code creates without naming a device is on the device. So is a model that it constructs.
- Whatever the product creates stays where the product puts it. So does what a run gets from a test's data or model
  function, because moving that is the run's job.
- Test code may compare tensors of different devices, read them with NumPy, and fill them from a CPU generator. The
  product may not.
"""

import functools
import importlib
import sys
import warnings
from pathlib import Path

import torch
import torch._dynamo
from torch import nn
from torch.utils import _device

ROOT = Path(__file__).parents[3]
_TESTS, _HERE = f"{ROOT}/tests/", f"{Path(__file__).parent}/"
_PRODUCT, _MODELS = f"{ROOT}/structlearn/", f"{ROOT}/structlearn/models/"
_RUNS = (f"{_PRODUCT}hpc/", f"{_PRODUCT}jobs/")
_FACTORIES = (
    *("empty", "zeros", "ones", "full", "eye", "arange", "linspace", "logspace", "tensor", "as_tensor"),
    *("rand", "randn", "randint", "randperm"),
)
_DRAWS_IN_PLACE = ("normal_", "uniform_", "bernoulli_")
_READERS = ((torch, "equal"), (torch, "allclose"), *((torch.Tensor, name) for name in ("equal", "numpy", "__array__")))

enabled = False
"""Whether new tensors are placed; set for each test file."""


def install():
    """Wrap torch's functions."""
    for name in _DRAWS_IN_PLACE:
        setattr(torch.Tensor, name, _drawing_on_host(getattr(torch.Tensor, name)))
    # `with torch.device(...)` and torch.compile recognize the factories by tables, which must be filled by now.
    _device._device_constructors()
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        importlib.import_module("torch.utils.mkldnn")  # with CUDA, torch.compiler.reset() would, and it warns
    for name in _FACTORIES:
        setattr(torch, name, _placing(getattr(torch, name)))
    for owner, name in _READERS:
        setattr(owner, name, _reading_on_host(getattr(owner, name)))
    torch.testing.assert_close = functools.partial(torch.testing.assert_close, check_device=False)


def _placing(factory):
    @functools.wraps(factory)
    def create(*arguments, **options):
        placed = any(options.get(key) is not None for key in ("device", "out", "pin_memory"))
        if placed or not enabled or torch.compiler.is_compiling() or not _is_for_test(sys._getframe(1)):
            return factory(*arguments, **options)
        generator = options.get("generator")
        if generator is None or generator.device.type == "cuda":
            return factory(*arguments, **options | {"device": "cuda"})
        drawn = factory(*arguments, **options)
        return drawn.detach().cuda().requires_grad_(drawn.requires_grad)

    return create


def _drawing_on_host(method):
    @functools.wraps(method)
    def draw(tensor, *arguments, **options):
        generator = options.get("generator")
        if generator and tensor.is_cuda and generator.device.type == "cpu" and _is_called_by_test(sys._getframe(1)):
            return tensor.copy_(method(tensor.cpu(), *arguments, **options))
        return method(tensor, *arguments, **options)

    return draw


def _reading_on_host(function):
    @functools.wraps(function)
    def read(*arguments, **options):
        if not torch.compiler.is_compiling() and _is_called_by_test(sys._getframe(1)):
            arguments = [value.cpu() if getattr(value, "is_cuda", False) else value for value in arguments]
        return function(*arguments, **options)

    return read


def _stack(frame):
    while frame is not None:
        if not _is_in(frame, _HERE):
            yield frame
        frame = frame.f_back


def _is_in(frame, folders):
    return frame.f_code.co_filename.startswith(folders)


def _is_called_by_test(caller):
    """Return whether a test is nearer on the stack than the product."""
    return next((_is_in(frame, _TESTS) for frame in _stack(caller) if _is_in(frame, (_TESTS, _PRODUCT))), False)


def _is_for_test(caller):
    stack, called = _stack(caller), []
    for frame in stack:
        if _is_in(frame, _TESTS):
            break
        called.append(frame)
    else:
        return False
    if called and not _constructs_model(called):
        return False
    if frame.f_code.co_name != "forward" and any(_is_in(outer, _RUNS) for outer in stack):
        return False
    modes = torch.overrides._get_current_function_mode_stack()
    return not any(isinstance(mode, _device.DeviceContext) for mode in modes)  # no default device is set


def _constructs_model(called):
    """Return whether these frames, innermost first, build a model from sizes alone."""
    product = [frame for frame in called if _is_in(frame, _PRODUCT)]
    if not product:
        return any(map(_is_module_init, called))
    if _is_in(product[-1], _MODELS):
        return product[-1].f_code.co_name != "forward"
    # A module of the product that is given a model or tensor must follow that one's device by itself.
    entry = product[-1]
    if not _is_module_init(entry):
        return False
    names = entry.f_code.co_varnames[1 : entry.f_code.co_argcount + entry.f_code.co_kwonlyargcount]
    return not any(isinstance(entry.f_locals.get(name), nn.Module | torch.Tensor) for name in names)


def _is_module_init(frame):
    return frame.f_code.co_name == "__init__" and isinstance(frame.f_locals.get("self"), nn.Module)
