# GoSGD and both forms of EASGD at rho = 1 / tau = 0.02, on equal devices and with a slow one (not the master's).
# An epoch is 100 steps a rank: synchronous EASGD's centre is evaluated right after an exchange.
epochs: 8
data: {name: fashion-mnist, batch_size: 16, train_size: 6400}
model: {name: "device:build", widths: [64]}
optimizer: {name: sgd, lr: 0.03, momentum: 0.0, weight_decay: 1.0e-4}
checkpoint: {every_epochs: 8}
resources: {ranks: 4}
sweep:
  seeds: 3
  grid:
    model.step_ms: [[8, 8, 8, 8], [8, 8, 8, 24]]
    exchange:
      - {name: gossip, rho: 0.02}
      - {name: easgd, tau: 50, mode: sync}
      - {name: easgd, tau: 50, mode: async}
  exclude: # equal devices are a control, with one seed
    - {model.step_ms: [8, 8, 8, 8], seed: 1}
    - {model.step_ms: [8, 8, 8, 8], seed: 2}
