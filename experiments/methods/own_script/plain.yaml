run_dir: runs/plain
command: python plain.py --lr {lr} --dropout {dropout} --epochs {epochs} --seed {seed}
epochs: 108
seed: 0
sweep:
  grid: {lr: [0.001, 0.003, 0.01], dropout: [0.2, 0.5]}
  halving: {metric: valid_loss, from_epochs: 12}
resources: {partition: low, timeout_min: 30, signal_s: 60}
