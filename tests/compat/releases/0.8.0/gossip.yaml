run_dir: gossip
seed: 5
epochs: 8
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [32, 24]}
exchange: {name: gossip}
