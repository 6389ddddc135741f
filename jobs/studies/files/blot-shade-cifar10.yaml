# Source: Blot 2018
# Table: table 4.1
# Data: CIFAR-10
# Cost: 150 GPU-hours, estimated as 44 million steps of 12 ms on an A100
#
# SHADE against weight decay and dropout on four networks. `paper --columns model` makes the table.
# The source leaves open: the epochs (until the rate is a hundredth of the first); the batch size (128, as in chapter
# 5); the scaling of pixels (from -0.5 to 0.5, since with standardized ones the MLP stalls at Blot's rate); the
# validation set (a tenth, never trained on); the initial weights (Glorot's, as in TensorFlow); the tested epoch (the
# last); the MLP's widths and the Inception's filters (Zhang 2017); whether biases and norms decay (no); the layer
# before the last in Inception and ResNet (the last module, and the last convolution); whether SHADE sums or averages
# over samples and positions (it averages).
# Differences from the source: the rate decays after each epoch. Blot says after each batch, which would divide it by 30
# to 40,000 within the first epoch.
# The ResNet (N = 4, k = 10) is read as depth 28. Section 5.4 gives that depth to a ResNet which it calls different.
#
# WARNING: the ResNet stalls at Blot's rate of 0.7. Watch one run before you submit the rest, and lower the last value
# of `optimizer.lr` if it stays at chance; Zagoruyko and Komodakis train this network at 0.1. We have trained the starts
# of these networks at full width, on a JPEG copy of CIFAR-10:
# - The ResNet (one seed, images at half their size) was still at chance after 74 steps. Its loss rises to 7 in the
#   first steps, and 94 % of the channels before the classifier stop firing. With a warm-up of 30 steps, 58 % had
#   stopped by step 40, and the loss had only reached 2.2. We do not know whether longer training recovers.
# - Inception learns at 0.8 (one seed). It stays near chance for about 30 steps, and has 20 % after 100.
# - AlexNet learns at 0.1: eight seeds had 29 to 39 % after 100 steps, and one run 50 % after 350. In a separate test,
#   one of four seeds fell back to chance before it recovered. `status` and `paper` name a run that stays there.
run_dir: runs/blot-shade-cifar10
answer: last
data:
  name: cifar10
  validation: 0.1
  batch_size: 128
  normalize: {mean: 0.5, std: 1}
  augment: {crop: 28, pad: 0, flip: true}
optimizer: {name: sgd, momentum: 0.9, nesterov: false, weight_decay: 0, decay: weights, clip_norm: null}
schedule: {name: exponential, interval: epoch}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 3
  tuning: {keep_models: false}
  published: blot-shade-cifar10.csv
  zip:
    model: &networks
      - {name: mlp, widths: [512, 512, 512], initialisation: glorot}
      - {name: alexnet, kernel: 3, pool: 3, hidden: [1000], initialisation: glorot}
      - {name: small_inception, initialisation: glorot}
      - {name: wideresnet28_10, initialisation: glorot}
    optimizer.lr: [0.1, 0.1, 0.8, 0.7]
    schedule.factor: [0.99, 0.99, 0.98, 0.97]
    epochs: [460, 460, 230, 150]
  variants:
    No regularizer: {}
    Weight decay:
      tune:
        optimizer.weight_decay: &strengths
          [1.0e-7, 5.0e-7, 1.0e-6, 5.0e-6, 1.0e-5, 5.0e-5, 1.0e-4, 5.0e-4, 0.001, 0.005, 0.01, 0.05, 0.1, 0.5]
    Dropout:
      regularizers: [{name: dropout}, {name: dropout, layers: [head]}]
      zip:   # it shares a key with the sweep's zip, so the two go row by row
        model: *networks
        regularizers.0.layers: [[features.5], [features.10], [features.10], [features.12.branch.3]]
      tune:   # one minus Blot's probabilities to stay
        regularizers.0.rate: [0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.9]
        regularizers.1.rate: [0, 0.1, 0.2, 0.3, 0.4, 0.5, 0.6, 0.7]
    SHADE:
      regularizers: [{name: shade, logits: true}]
      tune: {regularizers.0.strength: *strengths}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {regularizers.0.strength: *strengths}
