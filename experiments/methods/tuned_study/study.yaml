run_dir: runs/study
steps: 600
evaluation: {every_steps: 100}
optimizer: {name: adamw}
sweep:
  seeds: 3              # of each winner
  tuning: {trials: 8}   # draws from a distribution
  grid: {data.name: [digits, fashion-mnist]}
  variants:
    SGD: {optimizer: {name: sgd}, tune: {optimizer.lr: [0.003, 0.01, 0.03, 0.1, 0.3]}}
    AdamW: {tune: {optimizer.lr: [0.0003, 0.001, 0.003, 0.01, 0.03]}}
    Muon:
      optimizer.groups: [{match: "features.*", ndim: 2, name: "torch.optim:Muon"}]
      tune: {optimizer.groups.0.lr: [0.001, 0.003, 0.01, 0.03, 0.1, 0.3, 1]}
    SHADE:
      regularizers: [{name: shade}]
      tune: {regularizers.0.strength: {log_uniform: [1.0e-5, 0.1]}, optimizer.lr: {log_uniform: [0.0003, 0.03]}}
    Alrao: {optimizer: {name: alrao}}
    auto: {optimizer: {name: auto, rule: 3}}
