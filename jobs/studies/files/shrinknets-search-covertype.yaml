# Source: ShrinkNets draft
# Table: figure 4
# Data: Covertype
# Cost: 15 GPU-hours, estimated as 30 million steps of 2 ms on an A100, if runs stop after about 100 epochs
#
# Put https://archive.ics.uci.edu/ml/machine-learning-databases/covtype/covtype.data.gz into data/.
# Two random searches train MLPs with three hidden layers: ShrinkNets, and static networks that draw each width.
# `paper` draws their accuracy against their size, as size.pdf. The source prints no numbers. It found the ShrinkNets'
# Pareto front at least as good, and all of them near it.
# The source leaves open: the intervals and the number of runs; the rule that turns switches off, and its gamma; the
# largest widths (500); the split; the scale of the inputs (standardized); the initial weights (as in torch).
# Differences from the source: the parameters of a ShrinkNet include one switch for each unit. A static network ends
# after 25 epochs without a better accuracy, which take its rate to 1e-7 or less, and not as soon as the rate is there.
run_dir: runs/shrinknets-search-covertype
epochs: 400
answer: best
monitor: valid_accuracy
data:
  {name: tabular, root: data/covtype.data.gz, task: classification, header: false, validation: 0.1, test: 0.2,
   batch_size: 256}
model: {name: mlp, widths: [500, 500, 500], batch_norm: false, dropout: 0, initialisation: torch}
optimizer: {name: adam, weight_decay: 0, decoupled: false, clip_norm: null}
schedule: {name: plateau, factor: 0.1, patience: 4}   # the fifth epoch without a gain lowers the rate
early_stopping: {patience: 25}
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 360}   # a site preset comes first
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
          data.batch_size: {choice: [128, 256, 512, 1024]}
          optimizer.lr: {log_uniform: [0.0001, 0.01]}
        pruning.strength: {log_uniform: [1.0e-6, 0.01]}
        pruning.weight_strength: {log_uniform: [1.0e-6, 0.001]}
    Static:
      random:
        <<: *training
        optimizer.weight_decay: {log_uniform: [2.0e-6, 0.002]}   # the same penalty as weight_strength
        model.widths: [{log_integer: [8, 500]}, {log_integer: [8, 500]}, {log_integer: [8, 500]}]
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner"}
    #   random: {<<: *training, pruning.strength: {log_uniform: [1.0e-6, 0.01]}}
