# Source: Wolinski 2020
# Table: figures 3.6 and 3.7
# Data: MNIST
# Cost: 3 GPU-hours, estimated as 5.3 million steps of 2 ms on an A100, if runs stop after about 700 epochs
#
# Three methods prune MLPs [N, N, 10]. `paper --against model.widths --score widths,test_accuracy` draws the final
# widths against N, with their spread over the seeds.
# The source prints no numbers. Only ScaLP with sqrt_log ended at the same widths for every N, and BN-Lasso varied most
# from run to run.
# The source leaves open: the strengths; the batch size (256); the validation set (a tenth); the threshold (0.001, from
# section 4.8.1); momentum (none); BN-Lasso's scaling (uniform); the factor of section 3.5.3 in ScaLP (yes).
# Differences from the source: the penalty takes unused weights to zero in 1 / strength steps, and a plateau of 50
# epochs could end pruning before that. So `patience_from_epoch` waits that long.
run_dir: runs/wolinski-widths-mnist
epochs: 5000   # a limit; the stopping rule ends a run
answer: best
monitor: valid_accuracy
data: {name: mnist, validation: 0.1, batch_size: 256, normalize: channel}
model: {name: mlp, batch_norm: true, dropout: 0}
optimizer: {name: sgd, lr: 1, momentum: 0, weight_decay: 0, clip_norm: null}
schedule: {name: constant}
pruning:
  name: scalp
  penalty: group_lasso
  group_factor: true
  strength: 2.5e-5
  init_std: 1
  threshold: 0.001
  proximal: false
  patience: 50
  patience_from_epoch: 200
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 240}   # a site preset comes first
  seeds: 3
  grid: {model.widths: [[250, 250], [500, 500], [1000, 1000], [2000, 2000]]}
  variants:
    ScaLP sqrt_log: {pruning.scaling: sqrt_log}
    ScaLP uniform: {pruning.scaling: uniform}
    BN-Lasso:
      pruning:
        name: bn_lasso
        scaling: uniform
        strength: 1.0e-4
        threshold: 0.001
        proximal: false
        patience: 50
        patience_from_epoch: 50
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner", stopping_rule: {patience: 50}}
    #   tune: {optimizer.lr: [0.01, 0.1, 1]}
