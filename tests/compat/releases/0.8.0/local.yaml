run_dir: local
seed: 5
epochs: 4
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [16]}
exchange: {name: local_sgd}
