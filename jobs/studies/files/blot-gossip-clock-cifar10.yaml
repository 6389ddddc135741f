# Source: Blot 2018
# Table: figure 2.5
# Data: CIFAR-10
# Cost: 2 GPU-hours, estimated as 3 million steps of 2 ms on an A100
#
# Eight workers exchange their weights by gossip (GoSGD) or by EASGD, after 2 % of their steps. The source prints no
# numbers; on Tesla K20 cards, GoSGD's training loss falls clearly faster in wall time.
# Draw the figure with `paper --curve train_loss --x train_seconds`.
# The source leaves open: the widths of its CNN of "200K" parameters (ours has 211,818); the number of steps and seeds;
# momentum (none); the scaling of inputs (by channel); the validation set (a tenth); the initialization (that of torch,
# which is that of Torch7; He initialization is unstable at this rate).
# It does not say whether EASGD's workers wait for each other (both run), nor its moving rate (0.9 / workers).
# Differences from the source: a GoSGD worker skips a message while its last one is in flight.
run_dir: runs/blot-gossip-clock-cifar10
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
    GoSGD: {exchange: {name: gossip, rho: 0.02, compress: none, peers: uniform, payload: float32, slices: 1}}
    EASGD synchronous: {exchange: {name: easgd, tau: 50, alpha: 0.1125, mode: sync}}
    EASGD asynchronous: {exchange: {name: easgd, tau: 50, alpha: 0.1125, mode: async, master: beside}}
    # Mine:   # your method, as one more row
    #   exchange: {name: "mine:Exchange"}
