# The source's setting (Wolinski 2020, section 2.6.4): VGG16 on CIFAR-10 with its published width, 87.81 % before
# pruning. Wolinski says neither for how long it trained nor on which images it measured; 50 epochs and the 5,000 held
# out are ours. Not run here.
seeds: [0, 1, 2]
data: {name: cifar10, validation: 0.1, batch_size: 32, augment: {pad: 4, flip: true}}
pad: 0
model: {name: vgg16, width: 1.0}
epochs: 50
heads: 10
interval: [1.0e-5, 10.0]
images: 5000
fillings: [zero, noise, initial]
