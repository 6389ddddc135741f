run_dir: runs/pretraining
data: {name: tokens, root: dictionaries/text_train_*.bin, length: 64, vocab_size: 512, batch_size: 32}
model: {name: llama, layers: 2, heads: 2}
optimizer: {name: adamw, lr: 0.01, weight_decay: 0.1, decay: weights, clip_norm: 1}
schedule: {name: wsd, warmup_steps: 30}
evaluation: {samples: 1024, every_steps: 100}
sweep:
  seeds: 3
  grid:
    model.embedding: [16, 32, 48]
    tokens: [2e5, 4e5, 8e5, 16e5]
  tuning: {proxy: {tokens: 4e5}, keep_models: false}
  variants:
    AdamW: {tune: [optimizer.lr, optimizer.weight_decay]}
    Muon:
      extends: AdamW
      optimizer.groups: [{match: "*.branch", ndim: 2, name: "torch.optim:Muon", lr: 0.02}]
      tune: [optimizer.groups.0.lr]
