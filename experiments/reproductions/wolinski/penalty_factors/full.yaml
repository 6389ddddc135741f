# The source's setting (Wolinski 2020, section 4.6, 4.8) as far as its text gives it: the CVNN on CIFAR-10, 42,000
# images to train and 8,000 to validate, phases of 50 epochs, each strength with three learning rates, three runs of the
# best. It does not give optimiser, batches or initial weights. Not run here.
seeds: 1
best_seeds: 3
width: 1.0
patience: 50
pruning_epochs: 5000
fine_tuning: [[1.0, 200], [0.1, 100], [0.01, 100]]
threshold: 0.001
momentum: 0.9
baseline_rates: [0.01, 0.001, 0.0001]
penalties:
  l2:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01, 0.001, 0.0001]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01, 0.001, 0.0001]}
  l1:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01, 0.001, 0.0001]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01, 0.001, 0.0001]}
  group_lasso:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01, 0.001, 0.0001]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01, 0.001, 0.0001]}
  reversed_group_lasso:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01, 0.001, 0.0001]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01, 0.001, 0.0001]}
data: {name: cifar10, train_size: 42000, validation: 0.16, batch_size: 64}
