# LunarLander: one core, under an hour. What is not named here has the default of examples/deep_q_learning.py, the same
# for all sides. Seed 0 was used to see that these settings learn, so it is not among these.
common:
  {episodes: 250, hidden: 128, batch_size: 64, update_every: 4, explore_steps: 20000, reward_scale: 0.1,
   validate_every: 25, validation_episodes: 5, test_episodes: 30}
environments: [lunar_lander]
seeds: [10, 11, 12, 13, 14]
sides:
  - {method: alrao}
  - {method: adam, lr: 0.001}       # torch's default
  - {method: sgd, lr: 1.0e-2}
  - {method: sgd, lr: 1.0e-1}
  - {method: sgd, lr: 1.0}
