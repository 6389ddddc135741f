# One core, about 7 minutes. A section is a part of run.py. Ratios are n / p.
simulated: {features: 100, ratios: [0.125, 0.25, 0.5, 1, 2, 4, 8], draws: 60, seeds: 3}
extremes: {features: [2, 6, 20, 60, 200, 400], ratio: 2, draws: 200}
network:
  run: {epochs: 5, data: {name: fashion-mnist}, model: {name: mlp, widths: [128, 16]}}
  activations: features.2     # the first ReLU
  gradients: head
  ratios: [0.125, 0.25, 0.5, 1, 2, 4, 8]
  draws: 10
