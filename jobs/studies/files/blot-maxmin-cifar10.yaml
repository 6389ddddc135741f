# Source: Blot 2018
# Table: table 3.1, section 3.4.2
# Data: CIFAR-10
# Cost: 35 GPU-hours, estimated as 5.7 million steps of 22 ms on an A100
#
# A small CNN has ReLU or MaxMin, at seven equal numbers of parameters, and once with equally many filters.
# The figure `size` of `paper` shows the table. We read its sizes 15K and 60K as 150K and 600K: they lie between
# 30K and 2M, and the text gives 74.44 % for the network of 145,578 parameters.
# The source leaves open: the batch size (128); when the rate falls, which was done by hand (after a plateau); the
# scaling of inputs; the seeds; how linear layers start (hidden ones like the filters, the last one as in torch).
# The source's rate is 0.1. If it kept Torch7's default dampening of momentum, its steps equal those of our rate 0.01.
# So the study tries both rates.
# Also open are the validation set (a tenth), the filters at each size (in the ratio 1:1:2), and whether the hidden
# linear layer has MaxMin, too (yes).
run_dir: runs/blot-maxmin-cifar10
epochs: 120
early_stopping: {patience: 30}
data: {name: cifar10, validation: 0.1, batch_size: 128, normalize: channel}
model: {name: cnn, hidden: [64], dropout: 0, initialisation: normal, init_std: 0.01}
monitor: valid_accuracy
answer: best
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, weight_decay: 1.0e-4, decay: all, clip_norm: null}
schedule: {name: plateau, factor: 0.1, patience: 12}   # the smallest ReLU network starts with 1,500 flat steps
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  tuning: {seeds: 3}   # with one, a rate at which MaxMin mostly diverges can win
  published: blot-maxmin-cifar10.csv
  variants:
    ReLU:
      model.activation: relu
      grid:
        model.channels:
          [[10, 10, 20], [32, 32, 64], [76, 76, 152], [150, 150, 300], [244, 244, 488], [433, 433, 866],
           [761, 761, 1522]]
      tune: {optimizer.lr: [0.01, 0.1]}
    MaxMin:
      model.activation: maxmin
      grid:
        model.channels:
          [[6, 6, 11], [20, 20, 40], [51, 51, 102], [103, 103, 206], [169, 169, 338], [302, 302, 604],
           [534, 534, 1068]]
      tune: {optimizer.lr: [0.01, 0.1]}
    MaxMin with equal filters:
      model: {activation: maxmin, channels: [32, 32, 64]}
      tune: {optimizer.lr: [0.01, 0.1]}
    # Mine:   # your method, as one more row
    #   extends: ReLU   # for its seven sizes
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {optimizer.lr: [0.01, 0.1]}
