# Source: structlearn
# Table: four exchanges on skewed data, on four and eight ranks, and with a slow rank
# Data: Fashion-MNIST
# Cost: 3 CPU-hours, measured on an AMD EPYC
#
# The ranks train a small CNN, each on its own share of the samples, which has few classes.
# `paper --only callbacks.0.slowdown=1 --columns resources.ranks --score test_accuracy` is for equal ranks.
# With a slowdown of 4, the last rank takes four times as long for a step. All-reduce and local SGD would wait for it,
# and end with the same weights, so they have no such runs.
#
# The callback Pace and the exchange DPSGD are in decentralized.py. Pace sleeps, so that ranks that share cores step
# about as evenly as on a device each. Its `seconds` should be the time of a step, or more.
# `structlearn data` says where to get Fashion-MNIST.
run_dir: runs/decentralized
steps: 600   # of each rank
evaluation: {every_steps: 200}
record: {consensus_every: 25}
answer: last
data: {name: fashion-mnist, batch_size: 32, partition: {name: dirichlet, alpha: 0.1}}
model: {name: cnn, channels: [8, 16], kernels: [3, 3], pool: 2, hidden: [64]}
callbacks: [{name: "decentralized:Pace", seconds: 0.025, slowdown: 1}]
resources: {ranks: 4, nodes: 2}   # on a cluster, whose nodes often have four GPUs
sweep:
  seeds: 3
  variants:
    All-reduce, auto:
      grid: &equal {resources.ranks: [4, 8]}
    Local SGD, auto: {exchange: {name: local_sgd}, grid: *equal}
    Asynchronous mean, auto:
      exchange: {name: async_mean}
      zip: &with_slow {resources.ranks: [4, 8, 4], callbacks.0.slowdown: [1, 1, 4]}
    Gossip, auto: {exchange: {name: gossip}, zip: *with_slow}
    All-reduce, AdamW:
      optimizer: {name: adamw}
      schedule: {name: cosine, warmup_fraction: 0.05}
      grid: *equal
      tune: {optimizer.lr: [0.0025, 0.005, 0.01, 0.02, 0.04]}
    Local SGD, AdamW:
      extends: "All-reduce, AdamW"
      exchange: {name: local_sgd}
      tune: &rate {optimizer.lr: [0.005, 0.01, 0.02]}   # each exchange and setting has its own trials
    Asynchronous mean, AdamW: {extends: "All-reduce, AdamW", exchange: {name: async_mean}, zip: *with_slow, tune: *rate}
    Gossip, AdamW: {extends: "All-reduce, AdamW", exchange: {name: gossip}, zip: *with_slow, tune: *rate}
    Uncorrected local SGD, auto: {exchange: {name: local_sgd, correction: false}}
    # Mine:
    #   extends: "All-reduce, AdamW"
    #   exchange: {name: "decentralized:DPSGD"}
