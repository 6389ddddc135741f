# The source's settings (Wolinski 2020, section 2.5) as far as its text gives them: 40,000 images to train on and 10,000
# to validate, random crops and flips, no better validation loss for 20 epochs; the Penn Treebank's characters. ImageNet
# and the tasks of reinforcement learning aside. Not run here.
seeds: 10
patience: 20
alrao: {optimizer: sgd, heads: 10, lr_min: 1.0e-5, lr_max: 10.0}
rates: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1, 1.0, 10.0]
settings:
  MobileNet, CIFAR-10:
    epochs: 1000
    data: {name: cifar10, validation: 0.2, augment: {pad: 4, flip: true}}
    model: {name: mobilenet_v2}
  GoogLeNet, CIFAR-10:
    epochs: 1000
    data: {name: cifar10, validation: 0.2, augment: {pad: 4, flip: true}}
    model: {name: googlenet}
  VGG19, CIFAR-10:
    epochs: 1000
    data: {name: cifar10, validation: 0.2, augment: {pad: 4, flip: true}}
    model: {name: vgg19}
  LSTM, Penn Treebank:
    epochs: 1000
    data: {name: text, root: data/ptb, batch_size: 20, length: 70}
    model: {name: lstm}
