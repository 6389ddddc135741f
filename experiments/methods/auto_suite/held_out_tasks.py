"""Further tasks of those kinds. All but `factorization` had no part in the choice of the rule."""

import copy
from functools import partial
from statistics import fmean
from typing import Final

import control
import known_tasks
import suite_data as data
import torch
from hard_tasks import TextClassifier
from sklearn.datasets import load_digits, load_wine
from suite_loops import MakeOptimizer, Samples, Task, batches, best_validation, descend, evaluated, fit, fit_best, mlp
from suite_loops import split as split_samples
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss, normalize


def _digits() -> list[Samples]:
    pixels, classes = load_digits(return_X_y=True)
    return split_samples(torch.tensor(pixels).float() / 16, torch.tensor(classes), 1297, 500)


def bandit(make: MakeOptimizer) -> float:
    """Learn digits from a reward for the class that was drawn. Return the probability of a wrong class."""
    (inputs, classes), (test_inputs, test_classes) = _digits()
    policy = mlp(64, 128, 10)
    optimizer = make(policy)
    for _, rows in zip(range(600), batches(len(inputs), 32), strict=False):
        logits = policy(inputs[rows])
        actions = logits.softmax(1).multinomial(1)[:, 0]
        rewards = (actions == classes[rows]).float()
        descend(optimizer, (cross_entropy(logits, actions, reduction="none") * (rewards - rewards.mean())).mean())
    return evaluated(policy, lambda: 1 - policy(test_inputs).softmax(1).gather(1, test_classes[:, None]).mean())


def actor_critic(make: MakeOptimizer) -> float:
    """Balance 16 poles with one network for actions and values. Return the falls in a hundred steps."""
    model, states, falls = mlp(4, 128, 3), torch.zeros(16, 4), []
    optimizer = make(model)
    for _ in range(300):
        rollout = []
        with torch.no_grad():
            for _ in range(16):
                actions = model(states)[:, :2].softmax(1).multinomial(1)[:, 0]
                following = torch.stack(control.advance(states.T, 20 * actions - 10, torch), 1)
                fallen = control.has_failed(following.T)
                rollout.append((states, actions, fallen))
                states = torch.where(fallen[:, None], 0.1 * torch.rand(16, 4) - 0.05, following)
            seen, taken, ended = map(torch.stack, zip(*rollout, strict=True))
            returns = [model(states)[:, 2]]
            for fallen in ended.flip(0):
                returns.insert(0, 0.1 + 0.98 * returns[0] * ~fallen)
        outputs = model(seen).flatten(0, 1)
        advantages = torch.cat(returns[:-1]) - outputs[:, 2]
        surprises = cross_entropy(outputs[:, :2], taken.flatten(), reduction="none")
        descend(optimizer, (surprises * advantages.detach() + advantages.square() / 2).mean())
        falls.append(float(ended.float().mean()))
    return 100 * fmean(falls)


def q_learning(make: MakeOptimizer) -> float:
    """Learn the values of four moves on a grid against a target network. Return their squared error."""
    cells = torch.cartesian_prod(torch.arange(9), torch.arange(9))
    moves, goal = torch.tensor([[0, 1], [0, -1], [1, 0], [-1, 0]]), torch.tensor([6, 3])
    following = (cells[:, None] + moves).clamp(0, 8)
    distances = (following - goal).abs().sum(2)
    model = mlp(2, 64, 64, 4)
    target = copy.deepcopy(model)
    optimizer = make(model)
    for step in range(1000):
        if step % 25 == 0:
            target.load_state_dict(model.state_dict())
        cell, move = torch.randint(len(cells), (32,)), torch.randint(4, (32,))
        with torch.no_grad():
            values = torch.where(distances[cell, move] == 0, 1, 0.9 * target(following[cell, move] / 4 - 1).amax(1))
        descend(optimizer, mse_loss(model(cells[cell] / 4 - 1).gather(1, move[:, None])[:, 0], values))
    return evaluated(model, lambda: mse_loss(model(cells / 4 - 1), 0.9**distances))


class Factors(nn.Module):
    """A matrix as the product of two bare parameters."""

    def __init__(self) -> None:
        super().__init__()
        self.left, self.right = nn.Parameter(0.1 * torch.randn(200, 8)), nn.Parameter(0.1 * torch.randn(8, 300))

    def forward(self) -> Tensor:
        """Return the product."""
        return self.left @ self.right


def factorization(make: MakeOptimizer) -> float:
    """Complete a noisy matrix of rank 4 from a fifth of its entries. Return the best validation loss."""
    matrix = torch.randn(200, 4) @ torch.randn(4, 300) / 2 + 0.3 * torch.randn(200, 300)
    known, model = torch.rand(200, 300) < 0.2, Factors()

    def loss_on(entries: Tensor) -> Tensor:
        return ((model() - matrix).square() * entries).sum() / entries.sum()

    return best_validation(model, make, 400, partial(loss_on, known), partial(loss_on, ~known))


def wine(make: MakeOptimizer) -> float:
    """Tell three wines apart from 60 rows. Return the best validation loss."""
    columns, classes = load_wine(return_X_y=True)
    parts = split_samples(data.standardized(columns), torch.tensor(classes), 60, 118)
    return fit_best(mlp(13, 32, 3), make, parts, batch=20, steps=400)


def curve(make: MakeOptimizer) -> float:
    """Fit a noisy function of one number, with one wide hidden layer."""
    x = 6 * torch.rand(3000, 1) - 3
    parts = split_samples(x, (2 * x).sin() + x / 3 + 0.1 * torch.randn_like(x), 2000, 1000)
    return fit(mlp(1, 256, 1), make, parts, batch=32, steps=600, loss=mse_loss)


class Elman(nn.Module):
    """A recurrent network whose matrices are stored as (inputs, outputs)."""

    def __init__(self, width: int = 48) -> None:
        super().__init__()
        shapes = (8, width), (width, width), (width, 10)
        self.entry, self.loop, self.exit = (nn.Parameter(torch.randn(shape) / shape[0] ** 0.5) for shape in shapes)
        self.offset = nn.Parameter(torch.zeros(width))

    def forward(self, images: Tensor) -> Tensor:
        """Return the logits after the last row of pixels."""
        state = torch.zeros(len(images), len(self.loop))
        for row in images.split(8, dim=1):
            state = (row @ self.entry + state @ self.loop + self.offset).tanh()
        return state @ self.exit


def elman(make: MakeOptimizer) -> float:
    """Read digits row by row. Return the best validation loss."""
    return fit_best(Elman(), make, _digits(), batch=32, steps=400)


def noisy_labels(make: MakeOptimizer) -> float:
    """Classify 4,000 clothes, of which 40 % have a random label. Return the best validation loss."""
    (inputs, classes), valid = data.clothes(4000, flat=True)
    noisy = torch.where(torch.rand(len(classes)) < 0.4, torch.randint_like(classes, 10), classes)
    return fit_best(mlp(784, 64, 10), make, [(inputs, noisy), valid], batch=64, steps=400)


class Bottleneck(nn.Module):
    """A frozen layer that is followed by an adapter of Houlsby et al. 2019."""

    def __init__(self, layer: nn.Linear) -> None:
        super().__init__()
        self.layer, self.adapter = layer, mlp(layer.out_features, 16, layer.out_features, activation=nn.GELU)
        for weight in self.adapter.parameters():
            nn.init.normal_(weight, std=0.01)

    def forward(self, inputs: Tensor) -> Tensor:
        """Return the layer's outputs with the adapter's correction."""
        outputs: Tensor = self.layer(inputs)
        corrected: Tensor = outputs + self.adapter(outputs)
        return corrected


def adapters(make: MakeOptimizer) -> float:
    """Judge the sentiment of SST-2's sentences, with bottleneck adapters."""
    model = TextClassifier(2)
    for block in model.bert.encoder.layer:
        block.attention.output.dense = Bottleneck(block.attention.output.dense)
        block.output.dense = Bottleneck(block.output.dense)
    return fit(model.train(), make, data.texts("sst2/train.tsv", "sentence", "label"), batch=12, steps=80)


def dictionary(make: MakeOptimizer) -> float:
    """Train a sparse autoencoder of digits, whose atoms are scaled to the length 1 after each step."""
    (inputs, _), (test_inputs, _) = _digits()
    encoder, decoder = nn.Linear(64, 128), nn.Linear(128, 64)
    model = nn.Sequential(encoder, decoder)
    optimizer = make(model)

    def loss_on(pixels: Tensor) -> Tensor:
        codes = encoder(pixels).relu()
        loss: Tensor = ((decoder(codes) - pixels).square().sum(1) + 0.3 * codes.sum(1)).mean()
        return loss

    for _, rows in zip(range(500), batches(len(inputs), 64), strict=False):
        descend(optimizer, loss_on(inputs[rows]))
        decoder.weight.data = normalize(decoder.weight.data, dim=0)
    return evaluated(model, partial(loss_on, test_inputs))


TASKS: Final = {
    "bandit": Task(bandit, 0.01),
    "actor_critic": Task(actor_critic, 0.01),
    "q_learning": Task(q_learning, 0.0003),
    "factorization": Task(factorization, 0.01),
    "wine": Task(wine, 0.01),
    "curve": Task(curve, 0.01),
    "elman": Task(elman, 0.003),
    "noisy_labels": Task(noisy_labels, 0.0003),
    "short_cnn": Task(partial(known_tasks.cnn, steps=15), 0.003),
    "adapters": Task(adapters, 0.0003),
    "dictionary": Task(dictionary, 0.003),
}
