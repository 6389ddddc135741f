# What is killed: two ranks, every kind of state there is (momentum, batch normalisation, dropout, augmentation,
# a schedule with memory, losses within an epoch), checkpoints within and after epochs.
run_dir: runs/sigkill
epochs: 8
data: {name: fashion-mnist, batch_size: 32, train_size: 12000, augment: {pad: 2, flip: true}}
model: {name: mlp, widths: [128, 64], batch_norm: true, dropout: 0.2}
optimizer: {name: sgd, lr: 0.05, momentum: 0.9, weight_decay: 1.0e-4}
schedule: {name: plateau, patience: 1, factor: 0.5, warmup_epochs: 1}
exchange: {name: persyn, tau: 8, momentum: mix}
checkpoint: {every_epochs: 1, every_steps: 25}
record: {every_steps: 10}
