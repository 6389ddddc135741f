# One core, about 40 minutes. [784, N, 10] on Fashion-MNIST, normalised to mean 0 and variance 1. All runs of a seed see the
# same images (a stratified subset) and take the same batches; those of a width start with the same unscaled weights N(0, 1).
seeds: 2
epochs: 30    # Wolinski: 1000
patience: 5   # epochs without a better validation accuracy (Wolinski: 50)
units: [300, 1000, 3000, 10000]
activations: [identity, relu]
scalings: [uniform, sqrt_log, inverse]
rate: 1.0                                            # of all scaled networks
search: {units: 300, rates: [0.1, 0.3, 3.0, 10.0]}   # is another rate better, at Wolinski's width for choosing it?
plain_rates: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1]
data: {name: fashion-mnist, train_size: 2000, validation: 0.0166667, batch_size: 16}
