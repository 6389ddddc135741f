# Two cores, some fifteen minutes. Networks that are pruned on images of Fashion-MNIST, and the same networks whole (one epoch: what
# a file weighs does not depend on the numbers in it).
base:
  epochs: 16
  data: {name: fashion-mnist, batch_size: 64, train_size: 10000, validation: 0.05}
  optimizer: {name: sgd, lr: 1.0, momentum: 0.0}
cases:
  sFC, ScaLP:
    model: {name: mlp, widths: [1000, 1000, 10]}
    pruning: {name: scalp, init_std: null, penalty: l2, strength: 0.001, threshold: 0.01, patience: 4}
  sFC, ShrinkNets:
    model: {name: mlp, widths: [1000, 1000, 10], batch_norm: true}
    pruning: {name: shrinknets, strength: 0.01, weight_strength: 0.00001, patience: 4}
    optimizer: {name: adam}
  sFC, group Lasso:
    model: {name: mlp, widths: [1000, 1000, 10]}
    pruning: {name: norm, strength: 0.001, patience: 4}
    optimizer: {name: sgd, lr: 0.1, momentum: 0.0}
  LeNet, ScaLP:
    model: {name: lenet}
    pruning: {name: scalp, init_std: null, penalty: l2, strength: 0.001, threshold: 0.01, patience: 4}
  ResNet-18 of a quarter of the width, BN-Lasso:
    model: {name: resnet18, width: 0.25}
    data: {name: fashion-mnist, batch_size: 64, train_size: 2000, validation: 0.1}
    epochs: 8
    pruning: {name: bn_lasso, strength: 0.006, scaling: uniform, patience: 3}
  ResNet-18 of a quarter of the width, ShrinkNets:
    model: {name: resnet18, width: 0.25}
    data: {name: fashion-mnist, batch_size: 64, train_size: 2000, validation: 0.1}
    epochs: 8
    pruning: {name: shrinknets, strength: 0.03, weight_strength: 0.00001, patience: 3}
    optimizer: {name: adam}
