"""The keys that are part of every run's identity, even at their default. This table is closed: never edit it.

Released versions hashed these keys with whatever value they had, and the hashes name existing runs and folders. Any
other key is hashed only where it differs from its original default (see ``identity.py``), so a new key or a new
choice needs no entry.
"""

from typing import Final

_SMALL_IMAGES: Final = "digits fashion-mnist mnist cifar10 cifar100 svhn"
_POOLED: Final = "googlenet mobilenet_v1 mobilenet_v2 resnet18 resnet50 densenet121"

_TABLE: Final = (
    # section, choices (values of `name`), keys
    ("", "", "seed epochs data model optimizer schedule early_stopping penalties regularizers pruning exchange"),
    ("data", f"{_SMALL_IMAGES} images imagenet text tabular custom", "batch_size train_size validation"),
    ("data", _SMALL_IMAGES, "normalize root"),
    ("data", "images imagenet", "root size centre normalize grow test"),
    ("data", "text", "root length"),
    ("data", "tabular", "root task target test"),
    ("data", "custom", "options task normalize test"),
    ("data.augment", _SMALL_IMAGES, "pad flip"),
    ("data.augment", "images imagenet", "crop flip trivial jitter erase mixup cutmix"),
    ("data.normalize", f"{_SMALL_IMAGES} images imagenet custom", "mean std"),
    ("data.grow", "images imagenet", "size epochs"),
    ("model", "mlp cnn cvnn lenet alexnet vgg11 vgg16 vgg19 lstm", "width activation dropout"),
    ("model", f"{_POOLED} wideresnet28_10", "width activation dropout pooling regions"),
    ("model", _POOLED, "stem"),
    ("model", "mlp", "widths batch_norm"),
    ("model", "cnn", "channels hidden"),
    ("model", "alexnet", "stem kernel pool hidden"),
    ("model", "vgg11 vgg16 vgg19", "stem hidden"),
    ("model", "lstm", "hidden embedding layers"),
    ("model", "custom", "options"),
    ("loss", "custom", "options"),
    ("optimizer", "sgd adam adagrad rmsprop alrao alrao-adam", "weight_decay clip_norm"),
    ("optimizer", "sgd", "lr momentum nesterov"),
    ("optimizer", "adam", "lr betas eps decoupled"),
    ("optimizer", "adagrad", "lr eps"),
    ("optimizer", "rmsprop", "lr alpha momentum eps"),
    ("optimizer", "alrao alrao-adam", "lr_min lr_max heads head theta per frozen"),
    ("optimizer", "alrao alrao-adam", "rates drop_heads_after posterior_every"),
    ("optimizer", "alrao", "momentum nesterov"),
    ("optimizer", "alrao-adam", "betas eps"),
    ("schedule", "constant step cosine exponential plateau", "warmup_epochs"),
    ("schedule", "step", "milestones factor"),
    ("schedule", "cosine", "floor"),
    ("schedule", "exponential", "factor"),
    ("schedule", "plateau", "factor patience min_delta"),
    ("early_stopping", "", "patience min_delta"),
    ("penalties", "l2", "strength factors"),
    ("penalties", "l1 bn_lasso group_lasso reversed_group_lasso", "strength factors proximal"),
    ("penalties", "sparse_group_lasso", "strength factors proximal mix"),
    ("regularizers", "dropconnect dropout", "rate layers"),
    ("regularizers", "label_smoothing", "rate"),
    ("regularizers", "input_noise", "deviation"),
    ("regularizers", "label_noise", "rate deviation"),
    ("regularizers", "norm_noise", "shift scale spread"),
    ("regularizers", "weight_noise", "deviation layers"),
    ("regularizers", "reve", "strength variance samples refresh on modes"),
    ("regularizers", "shade", "strength"),
    ("regularizers", "targeted_dropout", "share rate layers"),
    ("regularizers", "variational", "strength prior prior_deviation deviation samples layers"),
    ("regularizers", "custom", "options"),
    ("pruning", "scala scalp", "scaling batch_norm"),
    ("pruning", "bn_lasso norm scalp shrinknets", "patience every_epochs absorb strength threshold"),
    ("pruning", "bn_lasso", "proximal scaling"),
    ("pruning", "norm", "penalty factors proximal mix"),
    ("pruning", "scalp", "penalty proximal"),
    ("pruning", "shrinknets", "weight_strength power rule gamma init"),
    ("sparsity", "mask magnitude random obd snip ticket", "layers remove_units rescale"),
    ("sparsity", "mask", "control file"),
    ("sparsity", "magnitude random", "control share scope"),
    ("sparsity", "obd snip", "control share scope rounds"),
    ("sparsity", "ticket", "share rate rounds scope rewind"),
    ("ema", "", "decay"),
    ("swa", "", "start samples"),
    ("exchange", "none persyn gossip easgd downpour", "consensus_every"),
    ("exchange", "sync", "bucket_mb payload"),
    ("exchange", "persyn", "tau momentum"),
    ("exchange", "gossip", "rho peers matrix momentum payload slices progress"),
    ("exchange", "easgd", "tau alpha mode master progress"),
    ("exchange", "downpour", "tau master progress"),
    ("record", "", "every_steps"),
    ("compute", "", "device precision channels_last compile deterministic threads fault_tolerance"),
)

ALWAYS_HASHED: Final = frozenset(
    (section, choice, key) for section, choices, keys in _TABLE for choice in choices.split(" ") for key in keys.split()
)
"""(section, choice, key) for each such key. The choice is empty in a section without ``name``."""
