run_dir: custom
seed: 5
epochs: 4
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [16, 12]}
optimizer: {name: sgd, lr: 0.05}
exchange: {name: "own:OuterMomentum", tau: 3}
pruning: {name: "own:GrowingCuts"}
regularizers: [{name: "own:Pull"}]
