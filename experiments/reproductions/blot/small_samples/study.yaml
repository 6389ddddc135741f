# The study blot-samples-mnist-m with a narrower network and fewer steps. It adds dropout, and the plain digits.
run_dir: runs/small_samples
steps: 600
evaluation: {every_steps: 150, samples: 2000}
answer: best
monitor: valid_accuracy
model: {name: cnn, channels: [16, 16, 16], kernels: [5, 3, 3], pool: 2, hidden: [], initialisation: glorot}
optimizer: {name: adam, lr: 0.001, decay: weights, decoupled: false, clip_norm: null}
schedule: {name: constant}
compute: {threads: 1, channels_last: true}
sweep:
  seeds: 3
  grid:
    data:
      - &cluttered
        {name: mnist-m, root: data/mnist, backgrounds: data/imagenette/val, train_size: 100, batch_size: 50,
         normalize: {mean: 0.5, std: 0.5}}
      - {<<: *cluttered, train_size: 500}
      - {name: mnist, root: data/mnist, train_size: 100, batch_size: 50, normalize: {mean: 0.5, std: 0.5}}
  variants:
    No regularizer: {}
    Weight decay:
      tune: {optimizer.weight_decay: [0.001, 0.01, 0.05]}
    Dropout:
      regularizers: [{name: dropout, layers: [head]}]
      tune: {regularizers.0.rate: [0.5, 0.7, 0.85, 0.93]}
    SHADE:
      regularizers: [{name: shade, logits: true}]
      tune: {regularizers.0.strength: [0.005, 0.03, 0.2]}
