# LeNet-300-100 on 10,000 images of Fashion-MNIST: 21 rounds of 20 %, down to 1 % of the weights.
epochs: 15
data: {name: fashion-mnist, batch_size: 60, train_size: 10000}
model: {name: mlp, widths: [300, 100]}
optimizer: {name: adam, lr: 0.0012}
sparsity: {name: ticket, rounds: 21}
evaluation: {samples: 3000}
checkpoint: {every_epochs: 15}
sweep: {seeds: 5}
