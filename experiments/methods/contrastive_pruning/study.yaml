run_dir: runs/contrastive_pruning
steps: 1200
data: {name: fashion-mnist, batch_size: 128}
model: {name: "towers:Towers", width: 128}
task: {name: "towers:MatchHalves"}
optimizer: {name: auto}
evaluation: {every_steps: 400, batch_size: 1000}
sweep:
  seeds: 3
  variants:
    unpruned with auto: {}
    budget with auto: {pruning: &budget {name: budget, parameters: 45568}}   # the size of the narrow model
    narrow with auto: {model.width: 48}
    budget with AdamW:
      pruning: *budget
      optimizer: &adamw {name: adamw, weight_decay: 0.1, decay: weights, clip_norm: 1}
      schedule: &cosine {name: cosine, warmup_steps: 60}
      tune: &rates {optimizer.lr: [0.001, 0.003, 0.01, 0.03]}
    narrow with AdamW: {model.width: 48, optimizer: *adamw, schedule: *cosine, tune: *rates}
    short budget with auto: {pruning: *budget, steps: 200, evaluation.every_steps: 100}
    short narrow with auto: {model.width: 48, steps: 200, evaluation.every_steps: 100}
