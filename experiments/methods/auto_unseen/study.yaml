# SOAP needs `pip install pytorch_optimizer==4.1.2`. Muon is ../../_shared/muon.py, which run.sh copies.
run_dir: runs/auto_unseen
monitor: valid_loss
answer: last
task: {name: "unseen_models:OwnLoss"}
schedule: {name: linear, warmup_fraction: 0.05}
evaluation: {batch_size: 250}
sweep:
  seeds: 3
  zip:
    model:
      - {name: "unseen_models:Mamba"}
      - {name: "unseen_models:Switch"}
      - {name: "unseen_models:MaskedAutoencoder"}
      - {name: "unseen_models:Flow"}
    data:
      - {name: "unseen_data:questions", batch_size: 16}
      - {name: "unseen_data:vowels", batch_size: 16}
      - {name: "unseen_data:clothes", batch_size: 32}
      - {name: "unseen_data:digits", batch_size: 64}
    steps: &steps [400, 400, 500, 5000]
    evaluation.every_steps: [80, 80, 100, 1000]
  variants:   # the value of a tuned key is only the start of its climb
    AdamW:
      optimizer: &adamw {name: adamw, lr: 0.006, betas: [0.9, 0.99], weight_decay: 0.1, decay: weights, clip_norm: 1}
      tune: [optimizer.lr]
    SOAP:
      optimizer:
        name: "pytorch_optimizer:SOAP"
        lr: 0.006
        weight_decay: 0.1
        decay: weights
        clip_norm: 1
      tune: [optimizer.lr]
    Muon:   # AdamW trains all but the hidden matrices
      optimizer:
        <<: *adamw
        groups: [{ndim: 2, name: "muon:Muon", lr: 0.006, weight_decay: 0.1, decoupled: true}]
      zip:
        steps: *steps
        optimizer.groups.0.match:
          - ["*_proj.weight"]
          - ["*Attention.[qkvo].weight", "*.w[io].weight"]
          - ["*layers.*.weight", "*decoder_embed.weight"]
          - ["couplings.*.[02].weight"]
      tune: [optimizer.lr, optimizer.groups.0.lr]
    auto: {optimizer: {name: auto}, schedule: {name: constant}}
