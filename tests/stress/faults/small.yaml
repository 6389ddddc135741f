# What is broken: a network so small that a start takes longer than its training, checkpoints every few steps, and a
# deadline as short as a start allows. The data are scikit-learn's digits, which run.py writes as a table: loading
# scikit-learn would be half of a start.
run_dir: runs/faults
epochs: 12
data: {name: tabular, root: runs/faults/digits.csv, batch_size: 16}
model: {name: mlp, widths: [32]}
optimizer: {name: sgd, lr: 0.05, momentum: 0.9}
exchange: {name: gossip, rho: 0.5, momentum: mix, consensus_every: 10}
checkpoint: {every_epochs: 1, every_steps: 15}
compute: {deadline_s: 3}
