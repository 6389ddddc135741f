# One core, about ten minutes: VGG16 at 3/16 of its width on 10,000 images of Fashion-MNIST, padded by 2 to 32 x 32.
# Each layer is pruned alone, with each filling; accuracy on 1,000 of the images held out for validation.
seeds: [0]
data: {name: fashion-mnist, train_size: 10000, validation: 0.1, batch_size: 64}
pad: 2
model: {name: vgg16, width: 0.1875}
epochs: 8
heads: 10
interval: [1.0e-5, 10.0]
images: 1000
fillings: [zero, noise, initial]
