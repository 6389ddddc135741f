run_dir: search
epochs: 4
data: {name: digits, batch_size: 64}
model: {name: mlp, widths: [8]}
optimizer: {name: sgd}
sweep: {random: {optimizer.lr: {log_uniform: [0.003, 0.3]}}, runs: 4, halving: {factor: 2, from_epochs: 1}}
