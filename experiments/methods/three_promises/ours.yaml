# structlearn's side; run.py adds the seed, the folders, and a callback that tells it when to kill the run.
steps: 1200
data: {name: "task:samples", batch_size: 32}
model: {name: "task:model"}
optimizer: {name: auto, rule: 1}
pruning: {name: budget, flops: 0.1}
exchange: {name: auto}
evaluation: {every_steps: 1200}
checkpoint: {every_steps: 200}
compute: {channels_last: true}
