# Two cores, some 15 minutes (50 beside as much other work): the CVNN at 0.15 of its width (15, 30, 150 and 30 units) on
# 2,500 images of Fashion-MNIST (stratified, normalised), 1,200 to validate. All runs of a seed see the same images and
# take the same batches. Strengths are those of Wolinski 2020, section 4.8.2. One learning rate for all, by tuning.yaml;
# Wolinski tunes it for each strength.
seeds: 3
best_seeds: 3   # no further ones for the best
width: 0.15
patience: 8          # epochs without fewer units or a better validation accuracy that end pruning (Wolinski: 50)
pruning_epochs: 16   # at most
fine_tuning: [[1.0, 2], [0.1, 2], [0.01, 1]]   # a factor on the rate, and epochs with it (Wolinski: 50 without improvement each)
threshold: 0.001
momentum: 0.9
baseline_rates: [0.01]   # without a penalty
penalties:
  l2:   # usual: further than Wolinski 2020, whose last strength was the best
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5, -2, -1.5], rates: [0.01]}
  l1:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01]}
  group_lasso:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01]}
  reversed_group_lasso:
    bayesian: {exponents: [-2.5, -2, -1.5, -1, -0.5, 0, 0.5], rates: [0.01]}
    usual: {exponents: [-6, -5.5, -5, -4.5, -4, -3.5, -3, -2.5], rates: [0.01]}
data: {name: fashion-mnist, train_size: 2500, validation: 0.02, batch_size: 64}
