# The source's setting (Wolinski 2020, section 3.5.4, 3.5.5) as far as its text gives it: MNIST, rate 1, phases of 50
# epochs, three runs. It gives neither strengths nor thresholds, nor batches or the split; those here are of small.yaml,
# but for ScaLP's threshold, which is Wolinski 2020, section 4.8.1's. Not run here.
seeds: 3
units: [250, 500, 1000, 2000]
patience: 50
pruning_epochs: 5000
fine_tuning: [[1.0, 200], [0.1, 100], [0.01, 100]]
methods:
  scalp sqrt_log:
    {pruner: scalp, batch_norm: true, scaling: sqrt_log, strengths: [0.0002], rates: [1.0], options: {penalty: group_lasso, threshold: 0.001}}
  bn_lasso:
    {pruner: bn_lasso, batch_norm: true, scaling: uniform, strengths: [0.001], rates: [1.0], options: {threshold: 0.001, proximal: false}}
  scalp uniform:
    {pruner: scalp, batch_norm: true, scaling: uniform, strengths: [0.0002], rates: [1.0], options: {penalty: group_lasso, threshold: 0.001}}
data: {name: mnist, validation: 0.1666667, batch_size: 128}
