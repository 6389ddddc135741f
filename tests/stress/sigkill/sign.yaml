# As small.yaml, on the digits, with sign compression and an outer step. A checkpoint holds residuals, the outer momentum
# and, at every second one, a round that has not been applied yet.
run_dir: runs/sigkill
epochs: 6
data: {name: digits, batch_size: 8, augment: {pad: 1}}
model: {name: mlp, widths: [128, 64], batch_norm: true, dropout: 0.2}
optimizer: {name: sgd, lr: 0.01, momentum: 0.5, weight_decay: 1.0e-4}
schedule: {name: plateau, patience: 1, factor: 0.5, warmup_epochs: 1}
exchange: {name: persyn, tau: 2, compress: sign, outer_lr: 0.7, outer_momentum: 0.5}
checkpoint: {every_epochs: 1, every_steps: 25}
record: {every_steps: 10}
