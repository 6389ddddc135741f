run_dir: balanced
seed: 5
epochs: 4
accumulate: 2
data: {name: digits, batch_size: 16, zca: true}
callbacks: [{name: "stop:StopOnce"}]
model: {name: "slow:build"}
optimizer: {name: sgd, lr: 0.05}
exchange: {name: sync, balance: true}
