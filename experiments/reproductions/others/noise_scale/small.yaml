# A perceptron on Fashion-MNIST. run.py adds batches, learning rates and epochs.
data: {name: fashion-mnist, validation: 0.0}
model: {name: mlp, widths: [128, 128]}
optimizer: {name: sgd}
record: {every_steps: 1}
evaluation: {every_epochs: 1000}
checkpoint: {every_epochs: 1000}
sweep: {seeds: 2}
