run_dir: runs/shallow
steps: 850
answer: last
data: {name: fashion-mnist, batch_size: 64}
model: {name: "networks:mlp", layers: 10, activation: silu}
optimizer: {name: sgd, momentum: 0.9, clip_norm: null}
schedule: {name: cosine}
evaluation: {every_steps: 850}
compute: {threads: 1}
sweep:
  seeds: 3
  variants:
    ReLU on the edge:
      model: {activation: relu, initialisation: edge}
      tune: &rates {optimizer.lr: [0.005, 0.01, 0.02, 0.04]}
    Swish on the edge: {model.initialisation: edge, tune: *rates}
    Swish on the unstable edge: {model.unstable_bias: 0.2, tune: *rates}
    Swish with he: {tune: *rates}
