# Source: Blot 2018
# Table: figure 2.4, figure 2.6
# Data: CIFAR-10
# Cost: 3 GPU-hours, estimated as 6 million steps of 2 ms on an A100
#
# Eight workers exchange their weights by local SGD (PerSyn) or by gossip (GoSGD), after 1, 10 or 40 % of their steps.
# The source prints no numbers. At equal steps, both beat one worker, and PerSyn's training loss falls slightly faster.
# Their validation accuracies are equal at 0.01, and GoSGD's is higher at 0.4.
# Draw figure 2.4 with `paper --curve train_loss`, and figure 2.6 with `paper --curve valid_accuracy`.
# The source leaves open: the widths of its CNN of "200K" parameters (ours has 211,818); the number of steps and seeds;
# momentum (none); the scaling of inputs (by channel); the validation set (a tenth); the initialization (that of torch,
# which is that of Torch7; He initialization is unstable at this rate).
# It does not say which model is validated (the workers' mean).
# Differences from the source: a GoSGD worker skips a message while its last one is in flight.
run_dir: runs/blot-gossip-cifar10
steps: 40000   # of each rank
evaluation: {every_steps: 500}
answer: last
data: {name: cifar10, validation: 0.1, batch_size: 16, normalize: channel, augment: {crop: 28, pad: 0, flip: true}}
model: {name: cnn, channels: [32, 32, 64], hidden: [128], activation: relu, dropout: 0, initialisation: torch}
optimizer: {name: sgd, lr: 0.1, momentum: 0, weight_decay: 1.0e-4, decay: all, clip_norm: null}
schedule: {name: constant}
resources: {ranks: 8, nodes: 2, gpus_per_rank: 1}   # four GPUs a node
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 24, timeout_min: 120}   # a site preset comes first
  seeds: 3
  variants:
    One worker: {resources: {ranks: 1, nodes: 1}}
    PerSyn 0.01: {exchange: {name: persyn, rate: 0.01, compress: none}}
    GoSGD 0.01: {exchange: {name: gossip, rho: 0.01, compress: none, peers: uniform, payload: float32, slices: 1}}
    PerSyn 0.1: {exchange: {name: persyn, rate: 0.1, compress: none}}
    GoSGD 0.1: {exchange: {name: gossip, rho: 0.1, compress: none, peers: uniform, payload: float32, slices: 1}}
    PerSyn 0.4: {exchange: {name: persyn, rate: 0.4, compress: none}}
    GoSGD 0.4: {exchange: {name: gossip, rho: 0.4, compress: none, peers: uniform, payload: float32, slices: 1}}
    # Mine:   # your method, as one more row
    #   exchange: {name: "mine:Exchange"}
