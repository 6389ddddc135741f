# The keys that run.py changes in examples/imagenet/sweep.yaml. It adds the paths and resources.setup.
epochs: 4
model: {name: resnet18, width: 0.125, stem: imagenet}
data.size: 32
data.batch_size: 16
data.validation: 0.25
data.stage: null
optimizer.lr: 0.04
checkpoint.min_interval_s: 0   # as in a long run, each epoch writes one
compute: {device: cpu}
resources: {ranks: 2, nodes: 2, parallel: 3, timeout_min: 20}   # two jobs fit the cluster, so the third waits
sweep.seeds: 2
sweep.grid: {}
sweep.exclude: []
sweep.tuning.proxy: {epochs: 3, data.batch_size: 32, resources.ranks: 1, resources.nodes: 1}
sweep.variants:
  SGD: {tune: [optimizer.lr]}
  local SGD: {extends: SGD, exchange: {name: local_sgd}}
  budget: {extends: SGD, model.weights: {variant: SGD}, pruning: {name: budget, flops: 0.5}}
