# Source: Blot 2018
# Table: sections 4.4.2 and 5.4.3
# Data: ImageNet
# Cost: 70 GPU-hours, estimated as 3.5 million steps of 75 ms on an A100
#
# WELDON's pooling on torchvision's ResNet-101, as it is and fine-tuned with SHADE or REVE. `paper --score
# test_accuracy,test_top5_accuracy` makes the table. First fetch the weights:
#   hf download timm/resnet101.tv_in1k model.safetensors --local-dir data/resnet101
# If you pack ImageNet, give `--size 448` or none. With a smaller size, the runs enlarge images that packing has shrunk.
# The source leaves open: the images (448 pixels, so that the pooling has 14 x 14 positions; center crops and flips);
# the number of regions (tuned without fine-tuning, 50 with it); the strengths (tuned on a hundredth of the training
# images, which the pretrained weights have seen); SHADE's weight decay (none); REVE's rate and batch size (SHADE's).
# Blot's "max + min" may mean one region, which is `--model.regions 1`.
# Differences from the source: we add fine-tuning without a regularizer, to show how much of the gain it explains.
run_dir: runs/blot-weldon-imagenet
epochs: 8
answer: last
data:
  name: imagenet
  root: data/imagenet
  size: 448
  centre: 1
  normalize: imagenet
  augment: {crop: 1, flip: true}
  validation: 0.01
  batch_size: 16
model: {name: resnet101, stem: imagenet, weights: data/resnet101/model.safetensors, pooling: weldon, regions: 50}
optimizer: {name: sgd, lr: 1.0e-5, momentum: 0.9, nesterov: false, weight_decay: 0, decay: weights, clip_norm: null}
schedule: {name: constant}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 8, mem_gb: 32, timeout_min: 720}   # a site preset comes first
  seeds: 1
  tuning: {keep_models: false}
  published: blot-weldon-imagenet.csv
  variants:
    ResNet-101:   # this variant and the next only evaluate: their one step changes nothing
      steps: 1
      optimizer.lr: 0
      model: {freeze: ["features.*"], pooling: mean, regions: 1}
    WELDON:
      steps: 1
      optimizer.lr: 0
      model: {freeze: ["features.*"]}
      tune: {model.regions: [1, 10, 25, 50, 75]}
    Fine-tuned: {}
    SHADE:
      regularizers: [{name: shade, logits: true}]
      tune: {regularizers.0.strength: [1.0e-6, 1.0e-5, 1.0e-4]}
    REVE:
      epochs: 1
      optimizer.weight_decay: 0.001
      regularizers: [{name: reve, "on": z, modes: 2, samples: 12, refresh: 1, variance: 0.01}]
      tune: {regularizers.0.strength: [1.0e-6, 1.0e-5, 1.0e-4]}
    # Mine:   # your method, as one more row
    #   regularizers: [{name: "mine:Regularizer"}]
    #   tune: {regularizers.0.strength: [1.0e-6, 1.0e-5, 1.0e-4]}
