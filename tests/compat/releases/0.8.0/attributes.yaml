run_dir: attributes
seed: 2
epochs: 3
data: {name: digits, batch_size: 32}
callbacks: [{name: "stop:StopOnce"}]
model: {name: mlp, widths: [12]}
optimizer: {name: "smooth:Normalized"}
