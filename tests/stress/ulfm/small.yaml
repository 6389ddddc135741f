# Four ranks on the embedded digits: some 200 steps of a rank, a few seconds.
seed: 0
epochs: 20
data: {name: digits, batch_size: 32}
model: {name: mlp}
exchange: {name: gossip, rho: 0.2}
optimizer: {name: sgd}
checkpoint: {every_epochs: 5}
compute: {device: cpu, fault_tolerance: shrink, deadline_s: 100}
