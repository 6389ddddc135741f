# ShrinkNets as in the draft's section 4.1.1, for a cluster; not run here. Intervals and the number of runs are our choices.
run_dir: runs/search_or_shrink/full
epochs: 400
data: {name: cifar10}
model: {name: vgg16, width: 2, hidden: [2500]}
optimizer: {name: adam}
pruning: {name: shrinknets, fine_tuning: false, patience: 5}
resources: {gpus_per_rank: 1, timeout_min: 720}
sweep:
  random:
    data.batch_size: {choice: [32, 64, 128, 256]}
    optimizer.lr: {log_uniform: [0.0001, 0.01]}
    pruning.strength: {log_uniform: [0.000001, 0.01]}
    pruning.weight_strength: {log_uniform: [0.000001, 0.001]}
  runs: 100
