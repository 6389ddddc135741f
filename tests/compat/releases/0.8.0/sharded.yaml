run_dir: sharded
seed: 5
epochs: 8
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [32, 24]}
optimizer: {name: auto}
pruning: {name: budget, flops: 0.5}
compute: {shard: 2}
