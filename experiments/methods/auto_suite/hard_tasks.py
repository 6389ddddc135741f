"""Tasks of the kinds on which an untuned optimizer is easily beaten. `auto` was developed on them."""

import math
from functools import partial
from statistics import fmean
from typing import Any, Final

import control
import known_tasks
import numpy as np
import suite_data as data
import torch
from suite_loops import MakeOptimizer, Task, best_validation, descend, fit, fit_best, mlp, split
from torch import Tensor, nn
from torch.nn.functional import cross_entropy, mse_loss

from experiments._shared.shared_data import MINILM

DROPOUT: Final = 0.6


class DropoutPolicy(nn.Module):
    """The network of PyTorch's example of REINFORCE. It takes the dropout's factors with which it has acted."""

    def __init__(self) -> None:
        super().__init__()
        self.hidden, self.head = nn.Linear(4, 128), nn.Linear(128, 2)

    def forward(self, states: Tensor, kept: Tensor) -> Tensor:
        """Return the logits of pushing left and right."""
        logits: Tensor = self.head((self.hidden(states) * kept).relu())
        return logits


def _episode(policy: DropoutPolicy, kept: Tensor) -> tuple[Tensor, Tensor]:
    """Return an episode's states and actions. For single states, numpy is faster than torch."""
    weight, bias, head, head_bias = (parameter.detach().double().numpy() for parameter in policy.parameters())
    readouts = kept.numpy() * (head[1] - head[0])
    thresholds = torch.rand(control.MAX_STEPS).logit() - (head_bias[1] - head_bias[0])
    state, states, actions = (0.1 * torch.rand(4) - 0.05).tolist(), [], []
    for readout, threshold in zip(readouts, thresholds.tolist(), strict=True):
        states.append(state)
        actions.append(int(readout.dot(np.maximum(weight.dot(state) + bias, 0)) > threshold))
        state = control.advance(state, 10 if actions[-1] else -10)
        if control.has_failed(state):
            break
    return torch.tensor(states), torch.tensor(actions)


def reinforce(make: MakeOptimizer) -> float:
    """Balance a pole by REINFORCE, with one episode a step. Return the share of the possible reward that was missed."""
    policy, lengths = DropoutPolicy(), []
    factors = (torch.rand(8192, 128) > DROPOUT) / (1 - DROPOUT)
    optimizer = make(policy)
    for _ in range(500):
        kept = factors[torch.randint(len(factors), (control.MAX_STEPS,))]
        states, actions = _episode(policy, kept)
        returns = 1 - 0.99 ** torch.arange(len(states), 0, -1.0)
        returns = (returns - returns.mean()) / (returns.std() + 1e-8)
        descend(optimizer, cross_entropy(policy(states, kept[: len(states)]), actions, reduction="none") @ returns)
        lengths.append(len(states))
    return 1 - fmean(lengths) / control.MAX_STEPS


class GaussianPolicy(nn.Module):
    """A mean force from a point's position and speed, with a learned spread."""

    def __init__(self) -> None:
        super().__init__()
        self.mean, self.log_spread = mlp(4, 64, 2, activation=nn.Tanh), nn.Parameter(torch.full((2,), -0.5))

    def forward(self, states: Tensor) -> Tensor:
        """Return the mean force."""
        force: Tensor = self.mean(states)
        return force


@torch.no_grad()
def _flights(policy: GaussianPolicy, count: int, spread: Tensor | float) -> tuple[Tensor, Tensor, Tensor]:
    """Return the states, forces and distances from the origin of points that fly for 20 steps."""
    position, speed, steps = 2 * torch.randn(count, 2), torch.zeros(count, 2), []
    for _ in range(20):
        state = torch.cat([position, speed], 1)
        force = policy(state) + spread * torch.randn(count, 2)
        speed = 0.9 * speed + 0.2 * force.clamp(-2, 2)
        position = position + 0.3 * speed
        steps.append((state, force, position.norm(dim=1)))
    states, forces, distances = map(torch.stack, zip(*steps, strict=True))
    return states, forces, distances


def reach(make: MakeOptimizer) -> float:
    """Steer a point to the origin by a policy gradient with continuous actions. Return its mean distance."""
    policy = GaussianPolicy()
    optimizer = make(policy)
    for _ in range(300):
        states, forces, distances = _flights(policy, 8, policy.log_spread.exp())
        costs = distances.flip(0).cumsum(0).flip(0)
        costs = costs - costs.mean(1, keepdim=True)
        likelihood = -((forces - policy(states)) / policy.log_spread.exp()).square() / 2 - policy.log_spread
        descend(optimizer, (likelihood.sum(2) * costs / costs.std()).mean())
    return float(_flights(policy.eval(), 1000, 0.0)[2].mean())


class GraphConvolution(nn.Module):
    """A layer of Kipf and Welling 2017, whose matrix is stored as (inputs, outputs)."""

    def __init__(self, inputs: int, outputs: int) -> None:
        super().__init__()
        self.kernel = nn.Parameter(nn.init.xavier_normal_(torch.empty(inputs, outputs)))

    def forward(self, x: Tensor) -> Tensor:
        """Return the mean of the neighbors' features."""
        return data.cora()[1] @ (x @ self.kernel)


def gcn(make: MakeOptimizer) -> float:
    """Classify Cora's papers from 1,208 labels. Return the best validation loss."""
    counts, _, classes = data.cora()
    model = nn.Sequential(GraphConvolution(1433, 16), nn.ReLU(), nn.Dropout(0.5), GraphConvolution(16, 7))
    valid, train = torch.randperm(len(classes)).tensor_split([1500])

    def loss_on(papers: Tensor) -> Tensor:
        return cross_entropy(model(counts)[papers], classes[papers])

    return best_validation(model, make, 200, partial(loss_on, train), partial(loss_on, valid))


class TextClassifier(nn.Module):
    """The first two layers of MiniLM, frozen and without dropout, under a new linear layer."""

    def __init__(self, classes: int) -> None:
        from transformers import AutoModel

        super().__init__()
        options = {"num_hidden_layers": 2, "hidden_dropout_prob": 0.0, "attention_probs_dropout_prob": 0.0}
        self.bert: Any = AutoModel.from_pretrained(MINILM, add_pooling_layer=False, **options).requires_grad_(False)
        self.head = nn.Linear(self.bert.config.hidden_size, classes)

    def forward(self, tokens: Tensor) -> Tensor:
        """Return the logits of padded texts."""
        is_token = tokens > 0
        encodings = self.bert(tokens, attention_mask=is_token).last_hidden_state
        logits: Tensor = self.head((encodings * is_token[..., None]).sum(1) / is_token.sum(1, keepdim=True))
        return logits


def lora(make: MakeOptimizer) -> float:
    """Sort TREC's questions into 50 classes, with peft's adapters of rank 8 on all linear layers."""
    from peft import LoraConfig, get_peft_model

    model = TextClassifier(50)
    config = LoraConfig(r=8, lora_alpha=16, target_modules=["query", "key", "value", "dense"])
    model.bert = get_peft_model(model.bert, config)
    return fit(model.train(), make, data.texts("trec/train.tsv", "question", "fine"), batch=12, steps=80)


def masked(make: MakeOptimizer) -> float:
    """Classify clothes with a tenth of the weights. The others are set to zero after each step."""
    model = mlp(784, 96, 96, 10)
    weights = [weight for weight in model.parameters() if weight.dim() > 1]
    masks = [torch.rand_like(weight) < 0.1 for weight in weights]
    constrain = partial(torch.foreach.mul_, weights, masks)
    return fit(model, make, data.clothes(flat=True), batch=64, steps=300, constrain=constrain)


def clamped(make: MakeOptimizer) -> float:
    """Classify clothes with weights that are clamped after each step."""
    model = mlp(784, 96, 96, 10)

    def constrain() -> None:
        for weight in model.parameters():
            weight.clamp_(-0.05, 0.05)

    return fit(model, make, data.clothes(flat=True), batch=64, steps=300, constrain=constrain)


def tiny_table(make: MakeOptimizer) -> float:
    """Predict house prices from 200 rows, in full batches. Return the best validation loss."""
    return fit_best(mlp(8, 64, 1), make, split(*data.houses(), 200, 2000), batch=200, steps=400, loss=mse_loss)


def spirals(make: MakeOptimizer) -> float:
    """Tell two noisy spirals apart, with one hidden layer."""
    radius, classes = torch.rand(6000).sqrt(), torch.arange(6000) % 2
    angle = math.pi * (3 * radius + classes)
    points = 2 * radius[:, None] * torch.stack([angle.cos(), angle.sin()], 1) + 0.15 * torch.randn(6000, 2)
    return fit(mlp(2, 128, 2), make, split(points, classes, 4000, 2000), batch=32, steps=800)


def drift(make: MakeOptimizer) -> float:
    """Follow a function that keeps changing. Return the mean loss of the predictions that were made on the way."""
    model, losses = mlp(6, 64, 1), []
    features, first, second = torch.randn(6, 8) / 2, torch.randn(8, 1), torch.randn(8, 1)
    optimizer = make(model)
    for step in range(800):
        inputs, phase = torch.randn(16, 6), step / 200
        targets = (inputs @ features).tanh() @ (math.cos(phase) * first + math.sin(phase) * second) / 2
        loss = mse_loss(model(inputs), targets + 0.3 * torch.randn(16, 1))
        descend(optimizer, loss)
        losses.append(loss.item())
    return fmean(losses)


TASKS: Final = {
    "reinforce": Task(reinforce, 0.01),
    "reach": Task(reach, 0.01),
    "gcn": Task(gcn, 0.01),
    "lora": Task(lora, 0.0005),
    "short_mlp": Task(partial(known_tasks.perceptron, steps=10), 0.003),
    "short_gpt": Task(partial(known_tasks.gpt, steps=10), 0.003),
    "masked": Task(masked, 0.003),
    "clamped": Task(clamped, 0.003),
    "tiny_table": Task(tiny_table, 0.01),
    "spirals": Task(spirals, 0.01),
    "drift": Task(drift, 0.01),
}
