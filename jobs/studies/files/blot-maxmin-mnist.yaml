# Source: Blot 2018
# Table: section 3.4.1
# Data: MNIST
# Cost: 0.5 GPU-hours, estimated as 1 million steps of 2 ms on an A100
#
# Three convolutions of 64 filters, each with local response normalization, have ReLU or MaxMin.
# The source leaves open: the batch size (128); when the rate falls, which was done by hand (after a plateau); the
# scaling of inputs; the seeds; how linear layers start (hidden ones like the filters, the last one as in torch).
# The source's rate is 0.1. If it kept Torch7's default dampening of momentum, its steps equal those of our rate 0.01.
# So the study tries both rates.
# It trains on 50,000 images, and calls the other 10,000 both test and validation set. We validate on them, and test
# on MNIST's test set.
run_dir: runs/blot-maxmin-mnist
epochs: 250
data: {name: mnist, validation: 0.1666667, batch_size: 128, normalize: channel}
model:
  {name: cnn, channels: [64, 64, 64], hidden: [], response_norm: true, dropout: 0, initialisation: normal,
   init_std: 0.01}
monitor: valid_accuracy
answer: best
optimizer: {name: sgd, lr: 0.01, momentum: 0.9, weight_decay: 1.0e-3, decay: all, clip_norm: null}
schedule: {name: plateau, factor: 0.1, patience: 30}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  published: blot-maxmin-mnist.csv
  variants:
    ReLU: {model.activation: relu, tune: {optimizer.lr: [0.01, 0.1]}}
    MaxMin: {model.activation: maxmin, tune: {optimizer.lr: [0.01, 0.1]}}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {optimizer.lr: [0.01, 0.1]}
