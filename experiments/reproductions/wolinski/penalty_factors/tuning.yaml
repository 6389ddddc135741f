# Which learning rate each side of small.yaml gets: one seed, one strength in the middle of each grid. Two cores, 4 minutes.
seeds: 1
best_seeds: 1
width: 0.15
patience: 8
pruning_epochs: 16
fine_tuning: [[1.0, 2], [0.1, 2], [0.01, 1]]
threshold: 0.001
momentum: 0.9
baseline_rates: [0.003, 0.01, 0.03]
penalties:
  l2:
    bayesian: {exponents: [-1], rates: [0.003, 0.01, 0.03]}
    usual: {exponents: [-3.5], rates: [0.003, 0.01, 0.03]}
  l1:
    bayesian: {exponents: [-1], rates: [0.003, 0.01, 0.03]}
    usual: {exponents: [-3.5], rates: [0.003, 0.01, 0.03]}
  group_lasso:
    bayesian: {exponents: [-1], rates: [0.003, 0.01, 0.03]}
    usual: {exponents: [-3.5], rates: [0.003, 0.01, 0.03]}
  reversed_group_lasso:
    bayesian: {exponents: [-1], rates: [0.003, 0.01, 0.03]}
    usual: {exponents: [-3.5], rates: [0.003, 0.01, 0.03]}
data: {name: fashion-mnist, train_size: 2500, validation: 0.02, batch_size: 64}
