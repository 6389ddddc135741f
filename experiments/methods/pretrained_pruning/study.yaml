run_dir: runs/pretrained_pruning
steps: 200
answer: last
data: {name: "imagenette:load", root: data, batch_size: 32}
model: {name: resnet18, stem: imagenet}
optimizer: {name: adamw, lr: 0.01, weight_decay: 0.05, clip_norm: null}
schedule: {name: cosine, warmup_fraction: 0.05}
evaluation: {every_steps: 200, batch_size: 100}
compute: {threads: 1}
sweep:
  seeds: 3
  variants:
    Uncut:
      model: {name: "image_tasks:pretrained_resnet18"}
      steps: 125
      optimizer.lr: 0.001
    budget:
      model.weights: {variant: Uncut}
      pruning: {name: budget, flops: 0.05, units: [channels]}
      tune: &rates {optimizer.lr: [0.003, 0.01, 0.03]}
    budget without a teacher: {extends: budget, pruning.distill: false}
    Narrow:
      model: {name: "baselines:narrow", weights: {variant: Uncut}, flops: 0.05}
      tune: *rates
    Narrow at equal training FLOPs:
      extends: Narrow
      steps: 2180
      evaluation.every_steps: 2180
    Torch-Pruning:
      model.weights: {variant: Uncut}
      pruning: {name: "baselines:TorchPruning", root: data, flops: 0.05, cuts: 4}
      evaluation.every_steps: 20
      tune: *rates
    shrinknets:
      model.weights: {variant: Uncut}
      optimizer.weight_decay: 0
      pruning: {name: shrinknets, target: {flops: 0.05}}
    scalp:
      model.weights: {variant: Uncut}
      pruning: {name: scalp, target: {flops: 0.05}}
