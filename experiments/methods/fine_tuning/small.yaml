# The class Task in tasks.py explains the keys. Muon has the weight decay that won for AdamW.
minilm:
  title: MiniLM, TREC
  model: MiniLM
  data: trec
  batch_size: 16
  steps: 72
  evaluation: {every_steps: 18, batch_size: 20}
  head_factor: 30
  matrices: {match: [bert.encoder], ndim: 2}
  trials:
    adamw: [[0.0002, 0.01], [0.0001, 0.01], [0.0004, 0.01], [0.0002, 1.0]]
    muon: [[0.0004, 1.0], [0.0002, 1.0], [0.0008, 1.0]]
resnet18:
  title: ResNet-18, CIFAR-10
  model: resnet
  data: cifar
  batch_size: 32
  steps: 90
  evaluation: {every_steps: 30, batch_size: 250}
  head_factor: 3
  matrices: {match: ["*"], ndim: 4}
  trials:
    adamw: [[0.002, 0.01], [0.001, 0.01], [0.004, 0.01], [0.008, 0.01], [0.004, 1.0]]
    muon: [[0.004, 0.01], [0.002, 0.01], [0.008, 0.01], [0.016, 0.01]]
imagenette:
  title: ResNet-18, Imagenette
  model: resnet
  data: imagenette
  batch_size: 16
  steps: 40
  evaluation: {every_steps: 20, batch_size: 100}
  head_factor: 10
  matrices: {match: ["*"], ndim: 4}
  trials:
    adamw: [[0.001, 0.01], [0.0005, 0.01], [0.002, 0.01], [0.001, 1.0]]
    muon: [[0.002, 1.0], [0.001, 1.0], [0.004, 1.0]]
