"""structlearn with Hugging Face accelerate, in one process or several.

    python examples/loop_accelerate.py
    ACCELERATE_USE_CPU=1 torchrun --nproc-per-node 2 examples/loop_accelerate.py

`accelerator.prepare` takes the optimizer like any other. Its steps prune the network to half of its FLOPs.
"""

from accelerate import Accelerator
from accelerate.utils import set_seed
from digits import load, network, tell
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader

import structlearn
from structlearn import methods as m

set_seed(0)
accelerator = Accelerator()
training, test = load()
net = network()
loader = accelerator.prepare(DataLoader(training, batch_size=28, shuffle=True))
optimizer = structlearn.optimizer(net, m.budget(flops=0.5), steps=10 * len(loader))
model, optimizer = accelerator.prepare(net, optimizer)

for epoch in range(1, 11):
    model.train()
    for images, labels in loader:
        accelerator.backward(cross_entropy(model(images), labels))
        optimizer.step()
        optimizer.zero_grad()
    tell(f"epoch {epoch}", net, test)

tell("plain network", net, test)
