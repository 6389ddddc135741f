# One small network on the digits, whole and pruned.
base:
  epochs: 6
  data: {name: digits}
cases:
  MLP, budget:
    model: {name: mlp, widths: [128, 128], batch_norm: true}
    pruning: {name: budget, flops: 0.25}
