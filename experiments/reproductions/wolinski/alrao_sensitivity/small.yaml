# One core, about five minutes. Every interval [lr_min, lr_max] with ends on a grid of every second decade; on the diagonal
# the plain network with SGD at that one rate. All runs of a seed see the same images and take the same batches; those of
# a width start with the same weights.
seeds: 3
epochs: 4
heads: 10
rates: [1.0e-9, 1.0e-7, 1.0e-5, 1.0e-3, 1.0e-1, 1.0e+1, 1.0e+3, 1.0e+5, 1.0e+7]
widths: [1, 4]
data: {name: fashion-mnist, train_size: 2000, validation: 0.0}
model: {name: mlp, widths: [32, 32], batch_norm: true}
