"""structlearn with Hugging Face accelerate, in one process or several.

    python examples/loop_accelerate.py
    ACCELERATE_USE_CPU=1 torchrun --nproc-per-node 2 examples/loop_accelerate.py

`accelerator.prepare` takes the network and the optimiser of the run. After a cut it takes the network again.
"""

from accelerate import Accelerator
from accelerate.utils import set_seed
from digits import load, network, tell
from torch.utils.data import DataLoader

import structlearn
from structlearn import methods as m

set_seed(0)
accelerator = Accelerator()
training, test = load()
run = structlearn.prepare(
    network().to(accelerator.device),
    m.auto(),
    m.norm(strength=3e-4, threshold=0.05),
    example=training.tensors[0][:2],
)
model, optimizer, loader = accelerator.prepare(
    run.model, run.optimizer(), DataLoader(training, batch_size=28, shuffle=True)
)

for epoch in range(1, 11):
    model.train()
    for images, labels in loader:
        accelerator.backward(run.loss(model(images), labels))
        optimizer.step()
        optimizer.zero_grad()
    if run.end_epoch(tell(f"epoch {epoch}", run.model, test)).changed:
        model = accelerator.prepare(run.model)

tell("plain network", run.export_model(), test)
