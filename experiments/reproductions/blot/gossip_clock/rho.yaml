# GoSGD and PerSyn at rho 0.01 and 0.4, on few images, until the validation loss stops falling.
epochs: 40
data: {name: fashion-mnist, batch_size: 16, train_size: 3200}
model: {name: "device:build", widths: [64], step_ms: [3, 3, 3, 3]}
optimizer: {name: sgd, lr: 0.03, momentum: 0.0, weight_decay: 1.0e-4}
evaluation: {every_epochs: 4}
checkpoint: {every_epochs: 40}
resources: {ranks: 4}
sweep:
  seeds: 3
  grid:
    exchange:
      # Inline: the thread that would move the messages may sleep for longer than these steps take.
      - {name: gossip, rho: 0.01, progress: inline}
      - {name: gossip, rho: 0.4, progress: inline}
      - {name: persyn, rate: 0.01}
      - {name: persyn, rate: 0.4}
