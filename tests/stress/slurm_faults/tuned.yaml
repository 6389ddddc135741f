# The study that study.py disturbs: five trials, and two fresh seeds of each of the two winners.
run_dir: runs/slurm_faults
epochs: 10
data: {name: digits}
optimizer: {name: sgd}
checkpoint: {every_steps: 7}
compute: {deadline_s: 30}
sweep:
  seeds: 2
  variants:
    all-reduce: {exchange: {name: sync}, tune: {optimizer.lr: [0.003, 0.3, 0.03]}}
    local SGD: {exchange: {name: persyn, tau: 5}, tune: {optimizer.lr: [0.003, 0.1]}}
resources: {ranks: 2, nodes: 2, parallel: 2, partition: low, timeout_min: 10, signal_s: 20}
