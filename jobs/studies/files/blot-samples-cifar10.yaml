# Source: Blot 2018
# Table: figure 4.2b
# Data: CIFAR-10
# Cost: 20 GPU-hours, estimated as 9.7 million steps of 8 ms on an A100
#
# Inception with and without SHADE, on few images. Blot prints no accuracies: SHADE gains more with fewer images, and 6
# points with 4,000. `paper --against data.train_size` draws the figure.
# The source leaves open: the sizes other than 4,000; the length (at each size, the steps and the schedule that
# blot-shade-cifar10 has on all images); and what that study lists.
# Differences from the source: the rate decays after 351 batches, not after each. Each seed draws its own images, the
# same for both variants.
run_dir: runs/blot-samples-cifar10
steps: 80730
evaluation: {every_steps: 351}   # an epoch, for the schedule
answer: last
data:
  name: cifar10
  validation: 0.1
  batch_size: 128
  normalize: {mean: 0.5, std: 1}
  augment: {crop: 28, pad: 0, flip: true}
model: {name: small_inception, initialisation: glorot}
optimizer: {name: sgd, lr: 0.8, momentum: 0.9, nesterov: false, weight_decay: 0, clip_norm: null}
schedule: {name: exponential, factor: 0.98, interval: epoch}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  grid: {data.train_size: [1000, 2000, 4000, 10000, 20000, 45000]}
  variants:
    Baseline: {}
    SHADE:
      regularizers: [{name: shade, logits: true}]
      tune:
        regularizers.0.strength: &strengths
          [1.0e-7, 5.0e-7, 1.0e-6, 5.0e-6, 1.0e-5, 5.0e-5, 1.0e-4, 5.0e-4, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5]
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {regularizers.0.strength: *strengths}
