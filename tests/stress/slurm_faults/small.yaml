# What is disturbed: runs of two ranks, one on each node, that come to the same bits however often they are started.
# Checkpoints lie between exchanges as often as at them. The deadline is as short as a start on a busy machine allows.
run_dir: runs/slurm_faults
epochs: 30
data: {name: digits}
optimizer: {name: sgd}
checkpoint: {every_steps: 7}
compute: {deadline_s: 30}
sweep:
  zip: {exchange.name: [persyn, sync], exchange.tau: [5, null]}
  seeds: 5
resources: {ranks: 2, nodes: 2, parallel: 3, timeout_min: 10, signal_s: 20}
