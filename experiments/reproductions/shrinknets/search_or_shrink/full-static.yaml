# The static side of full.yaml; not run here. Its plateaus are those of the validation loss, not the accuracy.
# Add runs until both sides have trained equally long.
run_dir: runs/search_or_shrink/full-static
epochs: 400
data: {name: cifar10}
model: {name: vgg16, hidden: [2500]}
optimizer: {name: adam}
schedule: {name: plateau, patience: 4}
early_stopping: {patience: 25}
resources: {gpus_per_rank: 1, timeout_min: 720}
sweep:
  random:
    data.batch_size: {choice: [32, 64, 128, 256]}
    optimizer.lr: {log_uniform: [0.0001, 0.01]}
    model.width: {uniform: [0.1, 2]}
    optimizer.weight_decay: {log_uniform: [0.000002, 0.002]}
  runs: 100
