# Near the largest sizes that the autoencoder takes: many hours on one core. The sources' abstracts state no setting.
simulated: {features: 500, ratios: [0.125, 0.25, 0.5, 0.8, 1, 1.25, 2, 4, 8], draws: 200, seeds: 5}
extremes: {features: [2, 6, 20, 60, 200, 600, 2000], ratio: 2, draws: 1000}
network:
  run: {epochs: 30, data: {name: fashion-mnist}, model: {name: mlp, widths: [512, 48]}}
  activations: features.2
  gradients: head
  ratios: [0.125, 0.25, 0.5, 1, 2, 4, 8]
  draws: 30
