# Source: ShrinkNets draft
# Table: figure 1
# Data: scm1d, oes97, gina_prior2, gas sensors
# Cost: 2 GPU-hours, estimated as 4.3 million steps of 2 ms on an A100
#
# Switches and group sparsity remove the input columns of two linear and two logistic regressions.
# `paper --score test_loss,units --with-failed` draws the loss against the number of columns left, as size.pdf.
# The source prints no numbers. It found that ShrinkNets fit more closely at the same sparsity.
#
# Put four ARFF files into data/. oes97 is in data/multi-target of https://github.com/tsoumakas/mulan. The others are on
# OpenML, where third parties give the ids 41485 (scm1d), 1041 (gina_prior2) and 1476 (gas-drift). We have converted
# only oes97. Check that the targets are the last columns: 16 in scm1d and oes97, and the class in the others. Then run:
#     import numpy, pandas, scipy.io.arff
#     for name, targets in {"scm1d": 16, "oes97": 16, "gina_prior2": 1, "gas-drift": 1}.items():
#         rows = pandas.DataFrame(scipy.io.arff.loadarff(f"data/{name}.arff")[0]).astype(float).to_numpy()
#         numpy.savez(f"data/{name}.npz", x=rows[:, :-targets], y=rows[:, -targets:].squeeze())
#
# The source leaves open: the optimizer, the batch size and the length of training; all strengths; the power (2); the
# split; the scale of inputs and targets (standardized); whether its loss is that of the training or the test set.
# Differences from the source: losses are not rescaled to [0, 1]. A column is removed during training, once its switch
# is off or its weights have a 2-norm of at most 0.001. The source counts those whose final weights are all below 0.001.
run_dir: runs/shrinknets-regressions
steps: 20000
evaluation: {every_steps: 200}
answer: last
monitor: valid_loss
data: {name: tabular, root: data/scm1d.npz, validation: 0.2, test: 0.2, batch_size: 64}
model: {name: "structlearn.shrinknets:ColumnRegression"}
optimizer: {name: adam, lr: 0.01, weight_decay: 0, clip_norm: null}
schedule: {name: cosine}
pruning:   # a patience of 100 evaluations never ends a run
  name: shrinknets
  init: normal
  weight_strength: 0.001
  power: 2
  rule: sign_variance
  gamma: 0.99
  fine_tuning: false
  patience: 100
resources: {gpus_per_rank: 1}
sweep:
  fallback_resources: {cpus_per_rank: 2, mem_gb: 8, timeout_min: 30}   # a site preset comes first
  seeds: 3
  zip:
    data.root: [data/scm1d.npz, data/oes97.npz, data/gina_prior2.npz, data/gas-drift.npz]
    data.task: [regression, regression, classification, classification]
    data.standardize_targets: [true, true, false, false]
  grid: {pruning.strength: [1.0e-5, 3.0e-5, 1.0e-4, 3.0e-4, 0.001, 0.003, 0.01, 0.03, 0.1]}
  variants:
    ShrinkNets: {}
    Group sparsity:
      pruning:
        name: norm
        penalty: reversed_group_lasso
        factors: usual
        threshold: 0.001
        proximal: false
        fine_tuning: false
        patience: 100
    # Mine:   # your method, as one more row
    #   pruning: {name: "mine:Pruner"}   # it gets each strength of the grid
