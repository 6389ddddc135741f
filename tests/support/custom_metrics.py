"""Custom metrics and tasks for the tests. They import torchmetrics only where they need it."""

import torch
from torch.nn.functional import cross_entropy, one_hot


def brier(outputs, targets, scale=1.0):
    return scale * (outputs.softmax(1) - one_hot(targets, outputs.shape[1])).square().sum(1).mean()


def median_margin(outputs, targets):
    """No mean of batches or ranks gives it, and it has no direction."""
    return outputs.gather(1, targets[:, None]).median()


def several(outputs, targets):
    return {"rows": len(targets), "top/logit": outputs.max().numpy(), "noise": 0 * torch.rand(())}


def by_class(outputs, targets):
    return outputs.mean(0)


def broken(outputs, targets):
    raise ValueError("no good")


def needs_many(outputs, targets):
    if len(targets) < 100:
        raise ValueError("too few")
    return len(targets)


def named_loss(outputs, targets):
    return {"loss": 1.0}


class RowCount:
    """A plain class without reset."""

    higher_is_better = True

    def __init__(self, num_classes):
        self.rows, self.classes = 0, num_classes

    def update(self, outputs, targets):
        assert outputs.shape[1] == self.classes
        self.rows += len(torch.rand_like(outputs))  # a draw, which must not change the training's

    def compute(self):
        return self.rows


def hard_cases():
    """Return a metric with a list that has no reduction, which torchmetrics' own sync cannot gather unevenly."""
    import torchmetrics

    class HardCases(torchmetrics.Metric):
        def __init__(self):
            super().__init__()
            self.add_state("losses", [])
            self.add_state("worst", torch.tensor(0.0), "max")

        def update(self, outputs, targets):
            self.losses.append(cross_entropy(outputs, targets, reduction="none"))
            self.worst = self.worst.maximum(self.losses[-1].max())

        def compute(self):
            return {"median_loss": torch.cat(self.losses).median(), "worst_loss": self.worst}

    return HardCases()


def unlabelled():
    return torch.utils.data.TensorDataset(torch.linspace(0, 1, 400).reshape(100, 4))


class Reconstruction:
    def loss(self, model, batch):
        return (model(batch[0]) - batch[0]).square().mean()


class TaskWithMethod:
    def loss(self, model, batch):
        return cross_entropy(model(batch[0]), batch[1])

    def metrics(self, model, batch):
        return {"top_error": ((model(batch[0]).argmax(1) != batch[1]).sum(), len(batch[1]))}


class TaskWithObjects(TaskWithMethod):
    def __init__(self, form):
        import torchmetrics

        f1 = torchmetrics.F1Score("multiclass", num_classes=10, average="macro")
        forms = {"dict": {"score": f1}, "list": [f1], "collection": torchmetrics.MetricCollection({"score": f1})}
        self.metrics = forms[form]


def neg_brier(outputs, targets):
    """A negated error that does not declare its direction."""
    return -brier(outputs, targets)
