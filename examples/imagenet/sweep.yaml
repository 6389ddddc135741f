# ResNet-50 on ImageNet: six methods under four exchanges and a known recipe, with three seeds each.
# Short trials first tune SGD's learning rate and SHADE's strength. See docs/guides/imagenet.md.
# Change data.root, copy a preset from examples/sites/ to ~/.config/structlearn/site.yaml, then:
#   structlearn submit sweep.yaml --rehearse
#   structlearn submit sweep.yaml --cluster slurm
run_dir: runs/imagenet
epochs: 90
data:
  name: imagenet
  root: /data/imagenet.h5   # from structlearn data pack
  stage: $TMPDIR            # each node copies the file to its own disk
  batch_size: 128           # of one rank, so 1,024 images a step
  # train_crop_size: 176    # torchvision's recipe: train on 0.62 of the pixels, and evaluate at 224
model: {name: resnet50}
optimizer: {name: sgd, lr: 0.4, momentum: 0.9, weight_decay: 1.0e-4, decay: weights}   # 0.1 for each 256 images
schedule: {name: cosine, warmup_fraction: 0.05, interval: step}
compute:
  device: cuda
  precision: bfloat16
  tf32: true                # for what stays in float32, such as Alrao's heads
  channels_last: true
  cudnn_benchmark: true
  compile: true             # needs a C compiler on the nodes; the all-reduce then follows the backward pass
resources:                  # the preset adds partition, cores and memory
  nodes: 2
  ranks: 8
  gpus_per_rank: 1
  timeout_min: 240          # a longer run resumes in a new job
sweep:
  seeds: 3
  tuning:
    proxy: {epochs: 10}     # trials are this short, on the same GPUs and with the same total batch
    keep_models: false      # a finished trial keeps only its record and log
  variants:                 # each differs from SGD in one method
    SGD: {tune: [optimizer.lr]}   # climbs from the rate above, for each exchange
    Alrao: {optimizer: {name: alrao, weight_decay: 1.0e-4, decay: weights}}   # SGD's weight decay and schedule
    auto: {optimizer: {name: auto}, schedule: {name: constant}}   # it needs no rate and no schedule
    SHADE: {extends: SGD, regularizers: [{name: shade}], tune: [regularizers.0.strength]}   # takes SGD's tuned rate
    ScaLP: {extends: SGD, pruning: {name: scalp, target: {flops: 0.5}}}
    budget: {extends: SGD, pruning: {name: budget, flops: 0.5}}
    Recipe:                 # a check of your set-up: torchvision's first recipe, untuned, should reach about 76 %
      optimizer.decay: all
      schedule: {name: step, milestones: [30, 60], warmup_fraction: 0.05}
  grid:
    exchange:
      - {name: sync}
      - {name: local_sgd}   # one bit for each weight, after every step
      - {name: gossip}      # one bit, between pairs of ranks
      - {name: async_mean}  # four bits, and no rank waits
  exclude:                  # the recipe is for all-reduce
    - {variant: Recipe, exchange.name: local_sgd}
    - {variant: Recipe, exchange.name: gossip}
    - {variant: Recipe, exchange.name: async_mean}
