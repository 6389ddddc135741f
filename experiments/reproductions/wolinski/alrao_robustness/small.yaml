# One core of its own, about half an hour. All sides of a seed see the same images (a stratified subset), start with the same weights
# before the output layer (and the same output layer: Alrao's first copy) and take the same batches.
seeds: 5
patience: 8   # epochs without a better validation loss (Wolinski: 20)
alrao: {optimizer: sgd, heads: 10, lr_min: 1.0e-5, lr_max: 10.0}
rates: [1.0e-5, 1.0e-4, 1.0e-3, 1.0e-2, 1.0e-1, 1.0, 10.0]
# Real English text that Debian ships: the user manual of Vim, lower case, each run of white space one blank. Of each
# chapter the first eight tenths are for training, then one for validation and one for the test.
text: {package: vim-runtime, files: /usr/share/vim/vim*/doc/usr_*.txt}
settings:
  sFC, digits:
    epochs: 30
    data: {name: digits, validation: 0.15}
    model: {name: mlp, widths: [1000, 1000, 10]}
  sFC, Fashion-MNIST:
    epochs: 6
    data: {name: fashion-mnist, train_size: 10000, validation: 0.05}
    model: {name: mlp, widths: [1000, 1000, 10]}
  LeNet, Fashion-MNIST:
    epochs: 6
    data: {name: fashion-mnist, train_size: 10000, validation: 0.05}
    model: {name: lenet}
  VGG11, Fashion-MNIST:
    epochs: 3
    frame: 2
    data: {name: fashion-mnist, train_size: 10000, validation: 0.05}
    model: {name: vgg11, width: 0.125}
  LSTM, characters:
    epochs: 2
    data: {name: text, batch_size: 20, length: 70}
    model: {name: lstm}
