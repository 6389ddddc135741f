# The autoencoder of study.yaml under auto, with its own rates and with half of them.
run_dir: runs/half_rate
monitor: valid_loss
answer: last
task: {name: "unseen_models:OwnLoss"}
model: {name: "unseen_models:MaskedAutoencoder"}
data: {name: "unseen_data:clothes", batch_size: 32}
steps: 500
schedule: {name: constant}
evaluation: {batch_size: 250, every_steps: 100}
sweep:
  seeds: 3
  variants:
    auto: {optimizer: {name: auto}}
    half the rate: {optimizer: {name: auto, lr_scale: 0.5}}
