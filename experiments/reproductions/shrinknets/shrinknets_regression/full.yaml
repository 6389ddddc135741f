# The source's sets (ShrinkNets draft, section 4.4, 4.5) and its 30 repetitions, each set an npz file with arrays x and
# y made from OpenML's. What the source does not give (optimiser, steps, lambda_2, the range of lambda) is that of
# small.yaml, with more steps and a finer range. Not run here.
seeds: 30
descent: {steps: 20000, batch: 128, momentum: 0.9}
rate: 0.1
strengths: [0.0003, 0.001, 0.003, 0.01, 0.03, 0.06, 0.1, 0.18, 0.3, 0.4, 0.5, 0.6, 0.7, 0.8, 0.85, 0.9, 0.95, 0.98]
sides:
  "ShrinkNets, p = 2": {method: shrinknets, p: 2, weight_ratio: 0.1}
  "ShrinkNets, p = 1": {method: shrinknets, p: 1, weight_ratio: 0.1}
  "group sparsity": {method: group_sparsity, proximal: false}
  "group sparsity, proximal": {method: group_sparsity, proximal: true}
search:
  set: scm1d
  sides: ["ShrinkNets, p = 2", "group sparsity, proximal"]
  rates: [0.03, 0.3]
  weight_ratios: [0.01, 1.0]
removal:
  side: "ShrinkNets, p = 2"
  seeds: 30
  strengths: [0.03, 0.1]
  sets: [scm1d, oes97]
  rules:
    threshold: {rule: threshold, threshold: 0.001}
    sign change: {rule: sign_change}
    "sign variance, g = 0": {rule: sign_variance, memory: 0.0}
    "sign variance, g = 0.9": {rule: sign_variance, memory: 0.9}
    "sign variance, g = 0.99": {rule: sign_variance, memory: 0.99}
    "sign variance, g = 0.999": {rule: sign_variance, memory: 0.999}
sets:
  scm1d: {file: data/scm1d.npz, task: linear, alike: false}
  oes97: {file: data/oes97.npz, task: linear, alike: false}
  gina_prior2: {file: data/gina_prior2.npz, task: logistic, alike: true}
  gas sensors: {file: data/gas_drift.npz, task: logistic, alike: false}
