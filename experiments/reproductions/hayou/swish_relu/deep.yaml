run_dir: runs/deep
steps: 850
answer: last
data: {name: fashion-mnist, batch_size: 64}
model: {name: "networks:mlp", layers: 40, activation: silu}
optimizer: {name: sgd, momentum: 0.9, clip_norm: null}
schedule: {name: cosine}
evaluation: {every_steps: 850}
compute: {threads: 1}
sweep:
  seeds: 3
  tuning: {seeds: 3}   # at this depth, seeds differ more than neighboring rates
  variants:
    ReLU on the edge:
      model: {activation: relu, initialisation: edge}
      tune: {optimizer.lr: [0.0006, 0.0012, 0.0025]}
    Swish on the edge:
      model.initialisation: edge
      tune: {optimizer.lr: [0.0012, 0.0025, 0.005]}
    Swish on the unstable edge:
      model.unstable_bias: 0.2
      tune: {optimizer.lr: [0.00015, 0.0003, 0.0006]}
    Swish with he:
      tune: {optimizer.lr: [0.00015, 0.0003, 0.0006]}
