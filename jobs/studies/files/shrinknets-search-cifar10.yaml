# Source: ShrinkNets draft
# Table: figure 3
# Data: CIFAR-10
# Cost: 45 GPU-hours, estimated as 13 million steps of 12 ms on an A100, if runs stop after about 100 epochs
#
# Two random searches train VGG16: ShrinkNets from twice its width, and static networks of 0.1 to 2 times its width.
# `paper` draws their accuracy against their size, as size.pdf. The source prints no numbers. It found the ShrinkNets'
# Pareto front at least as good, and all of them near it.
# The source leaves open: the intervals and the number of runs; the rule that turns switches off, and its gamma; the
# validation set (a tenth); augmentation (crops and flips); the initial weights (as in torch); whether there are one or
# two hidden linear layers (one, of 5,000 units at twice the width).
# Differences from the source: the parameters of a ShrinkNet include one switch for each unit. A static network ends
# after 25 epochs without a better accuracy, which take its rate to 1e-7 or less, and not as soon as the rate is there.
run_dir: runs/shrinknets-search-cifar10
epochs: 400
answer: best
monitor: valid_accuracy
data: {name: cifar10, validation: 0.1, batch_size: 128, normalize: channel, augment: {pad: 4, flip: true}}
model: {name: vgg16, width: 2, hidden: [2500], dropout: 0, initialisation: torch}
optimizer: {name: adam, weight_decay: 0, decoupled: false, clip_norm: null}
schedule: {name: plateau, factor: 0.1, patience: 4}   # the fifth epoch without a gain lowers the rate
early_stopping: {patience: 25}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 720}   # a site preset comes first
  seeds: 1
  runs: 100
  variants:
    ShrinkNets:
      schedule: {name: constant}   # its pruning has the same rule
      early_stopping: null
      pruning:
        name: shrinknets
        init: normal
        power: 2
        rule: sign_variance
        gamma: 0.99
        fine_tuning: false
        patience: 5
        min_lr: 1.0e-7
      random:
        <<: &training
          data.batch_size: {choice: [32, 64, 128, 256]}
          optimizer.lr: {log_uniform: [0.0001, 0.01]}
        pruning.strength: {log_uniform: [1.0e-6, 0.01]}
        pruning.weight_strength: {log_uniform: [1.0e-6, 0.001]}
    Static:
      random:
        <<: *training
        optimizer.weight_decay: {log_uniform: [2.0e-6, 0.002]}   # the same penalty as weight_strength
        model.width: {uniform: [0.1, 2]}
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner"}
    #   random: {<<: *training, pruning.strength: {log_uniform: [1.0e-6, 0.01]}}
