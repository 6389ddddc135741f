# A random search over with_lightning.py, with successive halving. From the repository's root:
#     structlearn submit examples/scripts/with_lightning.yaml --cluster local
#     structlearn status runs/with_lightning
#     structlearn report runs/with_lightning --out report
run_dir: runs/with_lightning
command: python examples/scripts/with_lightning.py --lr {lr} --dropout {dropout} --epochs {epochs} --seed {seed}
epochs: 9
seed: 0
sweep:
  random:
    lr: {log_uniform: [1.0e-3, 1]}
    dropout: {uniform: [0, 0.6]}
  runs: 9
  halving: {metric: val_loss}
