# One core, about ten minutes. What is not named here has the default of examples/deep_q_learning.py, the same for all
# sides. Seeds 0 to 2 were used to find settings that work, so they are not among these.
common: {episodes: 80, hidden: 128, torques: 5, batch_size: 32, update_every: 2, validate_every: 5}
environments: [pendulum]
seeds: [10, 11, 12, 13, 14]
sides:
  - {method: alrao, clip_units: 0}   # steps of any length, as in the source
  - {method: alrao, clip_units: 0, answer: mean}   # the mixture's mean, as the source has it
  - {method: adam, lr: 0.001}       # torch's default
  - {method: sgd, lr: 1.0e-5}
  - {method: sgd, lr: 1.0e-4}
  - {method: sgd, lr: 1.0e-3}
  - {method: sgd, lr: 1.0e-2}
  - {method: sgd, lr: 1.0e-1}
  - {method: sgd, lr: 1.0}
  - {method: sgd, lr: 10.0}
