# The source's setting (Wolinski 2020, section 3.5.1, fig. 3.3) as far as its text gives it: [1024, N, 10] on CIFAR-10,
# which is 32 x 32 pixels of one channel; here all three, [3072, N, 10]. Batches and the split are not given. Not run
# here.
seeds: 3
epochs: 1000
patience: 50
units: [300, 1000, 3000, 10000, 30000, 100000]
activations: [identity, relu]
scalings: [uniform, sqrt_log, inverse]
rate: 1.0
search: {units: 300, rates: [0.01, 0.03, 0.1, 0.3, 3.0, 10.0]}
plain_rates: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1]
data: {name: cifar10, validation: 0.2}
