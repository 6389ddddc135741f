run_dir: scaled
seed: 5
epochs: 4
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [16]}
optimizer: {name: sgd, lr: 0.1, weight_decay: 1.0e-3}
pruning: {name: scalp, target: {flops: 0.5}}
regularizers: [{name: shade, strength: auto}]
