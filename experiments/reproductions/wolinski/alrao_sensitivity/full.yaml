# The source's setting (Wolinski 2020, fig. 2.3): GoogLeNet on CIFAR-10, every decade from 1e-9 to 1e7, three runs of 15
# epochs; its right-hand plot has further widths and intervals. Not run here.
seeds: 3
epochs: 15
heads: 10
rates: [1.0e-9, 1.0e-8, 1.0e-7, 1.0e-6, 1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1, 1.0e+0, 1.0e+1, 1.0e+2, 1.0e+3, 1.0e+4, 1.0e+5, 1.0e+6, 1.0e+7]
widths: [1]
data: {name: cifar10, augment: {pad: 4, flip: true}}
model: {name: googlenet}
