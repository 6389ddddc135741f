# ResNet-50 with the recipe A3 of "ResNet strikes back" (Wightman et al. 2021). See docs/guides/imagenet.md.
# It needs timm. Change data.root, then:
#   structlearn submit modern.yaml --rehearse
#   structlearn submit modern.yaml --cluster slurm
run_dir: runs/modern
epochs: 100
data:
  name: imagenet
  root: /data/imagenet.h5
  stage: $TMPDIR
  batch_size: 256           # of one rank, so 2,048 images a step
  train_crop_size: 160      # evaluation keeps 224 pixels
  centre: 0.95
  augment: {transform: "recipe:rand_augment", mixup: 0.1, cutmix: 1.0}
model: {name: "timm:create_model", model_name: resnet50, num_classes: 1000}
loss: {name: "timm.loss:BinaryCrossEntropy", smoothing: 0.0, target_threshold: 0.2}
optimizer: {name: "timm.optim:Lamb", lr: 8.0e-3, weight_decay: 0.02, decay: weights}
monitor: valid_accuracy
schedule: {name: cosine, warmup_fraction: 0.05}
compute: {device: cuda, precision: bfloat16, channels_last: true, cudnn_benchmark: true}
resources: {nodes: 2, ranks: 8, gpus_per_rank: 1, timeout_min: 240}
sweep: {seeds: 3}
