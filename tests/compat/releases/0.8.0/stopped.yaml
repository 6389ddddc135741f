run_dir: stopped
seed: 5
epochs: 12
data: {name: digits, batch_size: 32}
model: {name: mlp, widths: [24, 16]}
optimizer: {name: auto}
pruning: {name: budget, flops: 0.4}
exchange: {name: persyn, tau: 2}
callbacks: [{name: "stop:StopOnce"}]
