run_dir: runs/with_lightning
command: python with_lightning.py --lr {lr} --dropout {dropout} --epochs {epochs} --seed {seed}
epochs: 180
seed: 0
sweep:
  grid: {lr: [0.001, 0.003, 0.01], dropout: [0.2, 0.5]}
  halving: {metric: val_loss, from_epochs: 20}
resources: {partition: low, timeout_min: 30, signal_s: 60}
