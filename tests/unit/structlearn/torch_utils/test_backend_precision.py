"""torch's TF32 switches, old and new ones mixed. They are global and cannot all be reset, so a process tries them."""

import subprocess
import sys

PROGRAM = """
import random
import torch
from torch import nn
import structlearn
from structlearn import methods as m
from structlearn.torch_utils.backend_precision import consistent_cudnn_switches, full_precision

b = torch.backends
LEAVES = [b.cuda.matmul, b.mkldnn.matmul, b.mkldnn.conv, b.mkldnn.rnn]
SETTINGS = [
    "pass",
    "b.fp32_precision = 'tf32'",
    "b.fp32_precision = 'ieee'",
    "b.fp32_precision = 'none'",
    "b.cuda.matmul.fp32_precision = 'tf32'",
    "b.cudnn.fp32_precision = 'tf32'",
    "b.cudnn.conv.fp32_precision = 'ieee'",
    "b.mkldnn.matmul.fp32_precision = 'bf16'",
    "b.cudnn.allow_tf32 = False",
    "b.cudnn.allow_tf32 = True",
    "b.cuda.matmul.allow_tf32 = True",
    "torch.set_float32_matmul_precision('medium')",
]

def readings():
    found = [each.fp32_precision for each in (b, b.cudnn, b.mkldnn, b.cudnn.conv, b.cudnn.rnn, *LEAVES)]
    for read in (torch.get_float32_matmul_precision, lambda: b.cudnn.allow_tf32, lambda: b.cuda.matmul.allow_tf32):
        try:
            found.append(read())
        except RuntimeError:
            found.append("mixed")
    return [*found, b.cudnn.enabled, b.cudnn.benchmark]

def state():
    # with what each switch inherits from the topmost one
    before, found = b.fp32_precision, [readings()]
    for precision in ("none", "ieee", "tf32"):
        b.fp32_precision = precision
        found.append(readings())
    b.fp32_precision = before
    return found

class Recurrent(nn.Module):
    def __init__(self):
        super().__init__()
        self.cells, self.head = nn.GRU(4, 8), nn.Linear(8, 2)
    def forward(self, x):
        return self.head(self.cells(x)[0])

def prune():
    batches = [(torch.randn(4, 4), torch.tensor([0, 1, 0, 1]))]
    net = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    structlearn.prepare(net, m.norm(strength=1e-3), batches=batches).optimizer()
    structlearn.prepare(Recurrent(), m.snip(share=0.5), batches=batches)

# Settings pile up: first in order, then in random mixtures.
for number, setting in enumerate([*SETTINGS, *random.Random(0).choices(SETTINGS, k=200)]):
    exec(setting)
    before = state()
    with full_precision():
        assert {each.fp32_precision for each in LEAVES} == {"ieee"}
        assert not b.cudnn.enabled
    with consistent_cudnn_switches():
        assert b.cudnn.allow_tf32 in (True, False)
    if number < len(SETTINGS):
        prune()
    assert state() == before, (number, setting)
print("all tried")
"""


def test_every_switch_is_left_as_the_user_set_it(environment):
    done = subprocess.run(
        [sys.executable, "-c", PROGRAM], env=environment, capture_output=True, text=True, timeout=300, check=False
    )
    assert done.stdout == "all tried\n", done.stderr
