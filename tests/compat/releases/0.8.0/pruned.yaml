run_dir: pruned
seed: 5
epochs: 5
data: {name: digits, batch_size: 32}
model: {name: mlp, widths: [24, 16]}
optimizer: {name: auto, weight_decay: auto}
pruning: {name: budget, flops: 0.25, sizes: [0.5]}
exchange: {name: persyn, tau: 2, compress: sign}
metrics: [f1]
monitor: valid_f1
