run_dir: climbed
epochs: 2
data: {name: digits, batch_size: 32}
model: {name: mlp, widths: [12]}
sweep:
  seeds: 2
  tuning: {proxy: {epochs: 1}, keep_models: false}
  variants:
    normalized: {optimizer: {name: "smooth:Normalized", lr: 0.02}, tune: [optimizer.lr]}
    larger batch: {extends: normalized, data.batch_size: 64}
    pruned: {model.weights: {variant: normalized}, optimizer: {name: adamw}, pruning: {name: budget, flops: 0.7}}
