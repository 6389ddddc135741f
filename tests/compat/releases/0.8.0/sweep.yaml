run_dir: sweep
epochs: 2
data: {name: digits, batch_size: 64}
model: {name: mlp, widths: [8]}
optimizer: {name: sgd}
sweep: {grid: {optimizer.lr: [0.01, 0.1]}, seeds: 2}
resources: {ranks: 1}
