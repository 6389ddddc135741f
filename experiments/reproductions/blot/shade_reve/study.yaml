run_dir: runs/shade_reve
answer: last
data: {name: "half_size:cifar10", root: data/cifar10, n_valid: 6000, batch_size: 64}
optimizer: {name: sgd, momentum: 0.9, clip_norm: null}
schedule: {name: cosine}
evaluation: {every_epochs: 60}
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  zip:
    model: &networks
      - {name: mlp, widths: [256, 256]}
      - {name: alexnet, width: 0.25, pool: 2, hidden: [128]}
    data.n_train: [4000, 1500]
    epochs: [30, 60]
  variants:
    No regularizer:
      tune: {optimizer.lr: [0.005, 0.01, 0.02]}
    Weight decay:
      extends: No regularizer
      tune: {optimizer.weight_decay: [0.003, 0.01, 0.03]}
    Dropout:
      extends: No regularizer
      regularizers: [{name: dropout}]
      zip:   # before the last two linear layers
        model: *networks
        regularizers.0.layers: [[features.3, head], [features.10, head]]
      tune: {regularizers.0.rate: [0.05, 0.15, 0.35, 0.55]}
    SHADE:
      extends: No regularizer
      regularizers: [{name: shade, logits: true}]
      tune: {regularizers.0.strength: [0.0001, 0.001, 0.003, 0.01, 0.03]}
    SHADE at 0.003: {extends: SHADE, regularizers.0.strength: 0.003}
    REVE:
      extends: Weight decay
      regularizers: [{name: reve}]
      tune: {regularizers.0.strength: [0.00003, 0.0003, 0.003]}
  exclude: [{variant: SHADE at 0.003, epochs: 30}]
