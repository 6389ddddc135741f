# Source: structlearn
# Table: nine optimizers on four workloads
# Data: Fashion-MNIST, Tiny Shakespeare
run_dir: runs/optimizers
steps: 600
monitor: valid_loss
answer: last
schedule: {name: linear, warmup_fraction: 0.05}
sweep:
  seeds: 3
  zip:
    model:
      - {name: mlp, widths: [96, 96]}
      - {name: cnn, channels: [8, 16, 32], kernels: [3, 3, 3], pool: 2, hidden: [], norm: batch}
      - {name: gpt, embedding: 48, layers: 2}
      - {name: lstm, embedding: 32, hidden: 96, layers: 1, dropout: 0}
    data:
      - {name: fashion-mnist, batch_size: 128}
      - {name: fashion-mnist, batch_size: 48}
      - {name: text, root: data/shakespeare.txt, length: 32, batch_size: 16}
      - {name: text, root: data/shakespeare.txt, length: 32, batch_size: 16, carry: false}
    evaluation.samples: [5000, 1500, 400, 400]
  variants:
    SGD:
      optimizer: {name: sgd, lr: 0.1, momentum: 0.9, nesterov: true, weight_decay: 1.0e-4, clip_norm: 1}
      tune: [optimizer.lr]
    AdamW:
      optimizer: {name: adamw, lr: 0.003, betas: [0.9, 0.99], weight_decay: 0.01, decay: weights, clip_norm: 1}
      tune: [optimizer.lr, optimizer.weight_decay]
    Muon:
      optimizer:
        name: "pytorch_optimizer:Muon"
        weight_decay: 0.01
        adamw_lr: 0.01
        adamw_wd: 0.01
        clip_norm: 1
        groups:
          - {ndim: 1, use_muon: false}
          - {match: "features.[1-9]*weight*", use_muon: true}
          - {use_muon: false}
      tune: [optimizer.lr, optimizer.adamw_lr]
    SOAP:
      optimizer: {name: "pytorch_optimizer:SOAP", lr: 0.006, weight_decay: 0.01, clip_norm: 1}
      tune: [optimizer.lr]
    Schedule-Free:
      optimizer: {name: "schedulefree:AdamWScheduleFree", lr: 0.01, warmup_steps: 30, weight_decay: 0.01, clip_norm: 1}
      schedule: {name: constant}
      tune: [optimizer.lr]
    Prodigy:
      optimizer: {name: "prodigyopt:Prodigy", weight_decay: 0.01, clip_norm: 1}
      schedule: {name: cosine}
      tune: [optimizer.d_coef]
    SPlus:
      optimizer: {name: "pytorch_optimizer:SPlus", lr: 0.5, ema_rate: 0.97, inverse_steps: 20, clip_norm: 1}
      tune: [optimizer.lr]
    Alrao: {optimizer: {name: alrao}}
    auto: {optimizer: {name: auto}, schedule: {name: constant}}
