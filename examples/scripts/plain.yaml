# A random search over plain.py, with successive halving. From the repository's root:
#     structlearn submit examples/scripts/plain.yaml --cluster local
#     structlearn status runs/plain
#     structlearn report runs/plain --out report
run_dir: runs/plain
command: python examples/scripts/plain.py --lr {lr} --dropout {dropout} --epochs {epochs} --seed {seed}
epochs: 9
seed: 0
sweep:
  random:
    lr: {log_uniform: [1.0e-3, 1]}
    dropout: {uniform: [0, 0.6]}
  runs: 9
  halving: {metric: valid_loss}
