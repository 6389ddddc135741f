run_dir: signs
seed: 5
epochs: 2
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [19]}
optimizer: {name: sgd, lr: 0.05}
exchange: {name: local_sgd}
