run_dir: skewed
seed: 5
epochs: 3
data: {name: digits, batch_size: 32, partition: {name: dirichlet, alpha: 0.1}}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [12]}
exchange: {name: local_sgd}
