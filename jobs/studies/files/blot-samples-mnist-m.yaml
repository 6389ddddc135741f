# Source: Blot 2018
# Table: figure 4.2a
# Data: MNIST-M
# Cost: 2 GPU-hours, estimated as 3.2 million steps of 2 ms on an A100
#
# A small CNN with and without SHADE, on few images. Blot prints no accuracies: below 1,000 images, SHADE gains 10 to 15
# points. `paper --against data.train_size` draws the figure. Put BSDS500's photographs in data/backgrounds, from
# https://www2.eecs.berkeley.edu/Research/Projects/CS/vision/grouping/BSR/BSR_bsds500.tgz
# The source leaves open: the sizes other than 100 and 250; the length (20,000 steps); the tested model (the best by
# validation); the initial weights (Glorot's, as in TensorFlow); whether the figure's baseline has weight decay (we run
# both); whether SHADE sums or averages over samples and positions (it averages).
# Differences from the source: each seed draws its own training and validation images, the same for all variants.
run_dir: runs/blot-samples-mnist-m
steps: 20000
evaluation: {every_steps: 200}
answer: best
monitor: valid_accuracy
data:
  name: mnist-m
  backgrounds: data/backgrounds
  validation: 0.08333334   # 5,000 images
  batch_size: 50
  normalize: {mean: 0.5, std: 0.5}
model: {name: cnn, channels: [64, 64, 64], kernels: [5, 3, 3], pool: 2, hidden: [], initialisation: glorot}
optimizer: {name: adam, lr: 0.001, betas: [0.9, 0.999], eps: 1.0e-8, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 60}   # a site preset comes first
  seeds: 3
  grid: {data.train_size: [100, 250, 500, 1000, 5000, 20000, 55000]}
  variants:
    Baseline: {}
    Weight decay:
      optimizer: {decay: weights, decoupled: false}
      tune: {optimizer.weight_decay: [1.0e-7, 1.0e-6, 1.0e-5, 1.0e-4, 0.001, 0.01, 0.1]}
    SHADE:
      regularizers: [{name: shade, logits: true}]
      tune: {regularizers.0.strength: [1.0e-7, 1.0e-6, 1.0e-5, 1.0e-4, 0.001, 0.01, 0.1]}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {regularizers.0.strength: [1.0e-7, 1.0e-6, 1.0e-5, 1.0e-4, 0.001, 0.01, 0.1]}
