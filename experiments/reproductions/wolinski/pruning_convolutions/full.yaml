# The setting of Wolinski 2020, section 3.5.4, for a cluster; not run here. Batches, augmentation and the grid of
# strengths are our choices. Without scaling, take the rate with the best validation accuracy at each strength.
run_dir: runs/pruning_convolutions/full
epochs: 5000
data: {name: cifar10, batch_size: 128, augment: {pad: 4, flip: true}}
model: {name: vgg19}
optimizer: {name: sgd, momentum: 0}
resources: {gpus_per_rank: 1, timeout_min: 1440}
sweep:
  seeds: 3
  grid:
    pruning.patience: [50]
    pruning.strength: [1.38e-7, 1.38e-6, 1.38e-5, 1.38e-4]
    optimizer.lr: [0.01, 0.1, 1]
  zip:   # the last is the baseline: weight decay until fine-tuning, and no unit is removed
    pruning.name: [scalp, scalp, scalp, scalp, scalp, bn_lasso, norm, norm, norm]
    pruning.penalty: [group_lasso, group_lasso, group_lasso, l2, l2, null, l1, group_lasso, l2]
    pruning.scaling: [uniform, sqrt_log, inverse, sqrt_log, inverse, uniform, null, null, null]
    pruning.threshold: [null, null, null, null, null, null, null, null, 0]
  exclude:
    - {pruning.name: scalp, optimizer.lr: 0.01}
    - {pruning.name: scalp, optimizer.lr: 0.1}
    - {pruning.name: bn_lasso, optimizer.lr: 0.01}
    - {pruning.name: bn_lasso, optimizer.lr: 0.1}
