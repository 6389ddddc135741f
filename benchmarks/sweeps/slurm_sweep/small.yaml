# Two cores, some ten minutes. Four methods on two data sets with three seeds: 24 runs, each of two ranks on two nodes. The
# data are small (1,438 of the digits, 6,000 images of Fashion-MNIST), so that what is not training can be seen.
run_dir: runs/slurm_sweep
epochs: 12
answer: last
checkpoint: {every_epochs: 4}
sweep:
  grid:
    data:
      - {name: digits, batch_size: 32}
      - {name: fashion-mnist, batch_size: 32, train_size: 6000}
  zip:
    exchange:
      - {name: gossip, rho: 0.2}
      - {name: persyn, tau: 10}
      - {name: sync}
      - {name: persyn, tau: 10}
    optimizer:
      - {name: sgd, lr: 0.02}
      - {name: sgd, lr: 0.02}
      - {name: alrao, clip_units: null}
      - {name: sgd, lr: 1.0, momentum: 0.0}
    pruning: [null, null, null, {name: scalp, init_std: null, patience: 3}]
    model:
      - {name: mlp, widths: [200, 200, 10]}
      - {name: mlp, widths: [200, 200, 10]}
      - {name: mlp, widths: [200, 200]}
      - {name: mlp, widths: [200, 200, 10]}
  seeds: 3
resources: {ranks: 2, nodes: 2, timeout_min: 10, signal_s: 60}
