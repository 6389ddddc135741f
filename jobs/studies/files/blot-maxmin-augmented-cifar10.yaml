# Source: Blot 2018
# Table: section 3.4.2
# Data: CIFAR-10
# Cost: 4 GPU-hours, estimated as 0.38 million steps of 40 ms on an A100
#
# The MaxMin CNN gets translations, flips, ZCA whitening, dropout and local response normalization.
# The source leaves open: the batch size (128); when the rate falls, which was done by hand (after a plateau); the
# scaling of inputs; the seeds; how linear layers start (hidden ones like the filters, the last one as in torch).
# The source's rate is 0.1. If it kept Torch7's default dampening of momentum, its steps equal those of our rate 0.01.
# So the study tries both rates.
# Also open are the validation set (a tenth), the translations (up to 4 pixels), the dropout (0.5), and which of its
# networks it took (validation chooses among the first one, and those of 5M and 45M parameters). The whitening follows
# a contrast normalization, as in Goodfellow 2013, which the source cites.
run_dir: runs/blot-maxmin-augmented-cifar10
epochs: 120
data:
  {name: cifar10, validation: 0.1, batch_size: 128, normalize: none, contrast_norm: true, zca: true,
   augment: {pad: 4, flip: true}}
model: {name: cnn, hidden: [64], response_norm: true, dropout: 0.5, initialisation: normal, init_std: 0.01}
monitor: valid_accuracy
answer: best
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, weight_decay: 1.0e-4, decay: all, clip_norm: null}
schedule: {name: plateau, factor: 0.1, patience: 10}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  published: blot-maxmin-augmented-cifar10.csv
  variants:
    MaxMin:
      model.activation: maxmin
      tune: &search {optimizer.lr: [0.01, 0.1], model.channels: [[32, 32, 64], [169, 169, 338], [534, 534, 1068]]}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: *search
